// Package valuebinding encodes the tokens under which a proxy asks for the value of a Credential. Each host of a service
// has its own token, so that the servers can withhold a value from one host without changing the proxy's configuration.
//
// A binding is a list such as "0,a.example=1,b.example=2". It starts with the token of the whole service, which is the
// only one that released servers know, and which applies to every host if no others follow.
package valuebinding

import "strings"

// CodeExceeded is the problem code of a change that keeps a value, but stops it from being sent to some or all hosts.
const CodeExceeded = "ZT4025"

// Join returns the binding of a service.
func Join(whole string, hosts []string, token func(host string) string) string {
	parts := []string{whole}
	for _, host := range hosts {
		if t := token(host); t != whole {
			parts = append(parts, host+"="+t)
		}
	}
	return strings.Join(parts, ",")
}

// Whole returns the token of the whole service.
func Whole(binding string) string {
	whole, _, _ := strings.Cut(binding, ",")
	return whole
}

// ForHost returns the token for one host entry of a service.
func ForHost(binding, host string) string {
	if _, rest, found := strings.Cut(binding, ","+host+"="); found {
		return Whole(rest)
	}
	return Whole(binding)
}

// Tokens returns all tokens in a binding.
func Tokens(binding string) (out []string) {
	for part := range strings.SplitSeq(binding, ",") {
		out = append(out, part[strings.IndexByte(part, '=')+1:])
	}
	return out
}
