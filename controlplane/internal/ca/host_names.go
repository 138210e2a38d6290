package ca

import (
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strings"
)

// hostName matches a lowercase DNS name without a wildcard. Container platforms put underscores in host names.
var hostName = regexp.MustCompile(`^[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*$`)

// CanonicalHost returns a DNS name or an IP address in the form that a certificate contains.
func CanonicalHost(host string) (string, error) {
	if ip, err := netip.ParseAddr(host); err == nil {
		if ip = ip.Unmap().WithZone(""); ip.IsUnspecified() {
			return "", errors.New("clients cannot connect to the unspecified address")
		}
		return ip.String(), nil
	}
	name := strings.ToLower(strings.TrimSuffix(host, "."))
	if len(name) > 253 || !hostName.MatchString(name) {
		return "", errors.New("the value is not an IP address or an ASCII host name without a scheme, port or wildcard")
	}
	return name, nil
}

// CertifiableHosts returns the canonical forms of the hosts that a certificate below all of the given CAs may name,
// without duplicates. It also describes each omitted host. Omitting is necessary because clients reject the whole
// certificate if one name violates a name constraint.
func CertifiableHosts(hosts []string, issuers []*x509.Certificate) (certifiable, omitted []string) {
	for _, given := range hosts {
		host, err := CanonicalHost(given)
		if err != nil {
			omitted = append(omitted, fmt.Sprintf("%s: %v", given, err))
		} else if i := slices.IndexFunc(issuers, func(c *x509.Certificate) bool { return !permits(c, host) }); i >= 0 {
			omitted = append(omitted, fmt.Sprintf("%s: the name constraints of the CA %q forbid it", host, issuers[i].Subject))
		} else {
			certifiable = append(certifiable, host)
		}
	}
	slices.Sort(certifiable)
	slices.Sort(omitted)
	return slices.Compact(certifiable), slices.Compact(omitted)
}

// permits reports whether a CA's name constraints (RFC 5280 section 4.2.1.10) allow a canonical host.
func permits(c *x509.Certificate, host string) bool {
	if ip := net.ParseIP(host); ip != nil {
		return within(c.PermittedIPRanges, c.ExcludedIPRanges, func(n *net.IPNet) bool { return n.Contains(ip) })
	}
	return within(c.PermittedDNSDomains, c.ExcludedDNSDomains, func(domain string) bool {
		if domain = strings.ToLower(domain); domain == "" || domain[0] == '.' { // a leading dot selects only subdomains
			return strings.HasSuffix(host, domain)
		}
		return host == domain || strings.HasSuffix(host, "."+domain)
	})
}

// within reports whether a name is in a permitted subtree, if there are any, and in no excluded subtree.
func within[T any](permitted, excluded []T, contains func(T) bool) bool {
	return (len(permitted) == 0 || slices.ContainsFunc(permitted, contains)) && !slices.ContainsFunc(excluded, contains)
}
