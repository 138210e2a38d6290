package rbactest

import (
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"strconv"
	"strings"

	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	headermetav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_to_metadata/v3"
)

// setState interprets set_filter_state, which exists as both a network filter and an HTTP filter.
func (s *stream) setState(values []*setstatev3.FilterStateValue) error {
	for _, v := range values {
		if v.GetFactoryKey() != "envoy.string" {
			return fmt.Errorf("filter state %s uses unsupported factory %q", v.GetObjectKey(), v.GetFactoryKey())
		}
		f := v.GetFormatString()
		text, err := s.format(f.GetTextFormatSource().GetInlineString(), f.GetOmitEmptyValues())
		if err != nil {
			return fmt.Errorf("%s: %w", v.GetObjectKey(), err)
		}
		if text == "" && v.GetSkipIfEmpty() {
			continue
		}
		s.state[v.GetObjectKey()] = text
	}
	return nil
}

var command = regexp.MustCompile(`%([A-Z_]+)(?:\((.*?)\))?%`)

// The format method expands the command operators in an Envoy format string. A missing value expands to "-".
// If the omit parameter is true, a missing value expands to an empty string instead.
func (s *stream) format(format string, omit bool) (string, error) {
	var out strings.Builder
	for format != "" {
		at := strings.IndexByte(format, '%')
		if at < 0 {
			out.WriteString(format)
			break
		}
		out.WriteString(format[:at])
		format = format[at:]
		m := command.FindStringSubmatch(format)
		if m == nil || !strings.HasPrefix(format, m[0]) {
			return "", fmt.Errorf("unsupported format string %q", format)
		}
		v, ok, err := s.operator(m[1], m[2])
		if err != nil {
			return "", err
		}
		if !ok && !omit {
			v = "-"
		}
		out.WriteString(v)
		format = format[len(m[0]):]
	}
	return out.String(), nil
}

func (s *stream) operator(name, argument string) (value string, ok bool, err error) {
	switch {
	case name == "PATH" && argument == "NQ:PATH":
		path, ok := s.header(":path")
		path, _, _ = strings.Cut(path, "?")
		return path, ok, nil
	case name == "REQ" && s.http:
		if err := checkModelled(strings.ToLower(argument)); err != nil {
			return "", false, err
		}
		v, ok := s.header(argument)
		return v, ok, nil
	case name == "PROTOCOL" && s.http:
		return "HTTP/1.1", true, nil
	case name == "START_TIME" && argument == "%s":
		return strconv.FormatInt(s.req.Time.Unix(), 10), true, nil
	case name == "DYNAMIC_METADATA":
		keys := strings.Split(argument, ":")
		switch v := lookup(s.metadata[keys[0]], keys[1:]).(type) {
		case absent, nil:
			return "", false, nil
		case string:
			return v, true, nil
		default:
			b, err := json.Marshal(v)
			return string(b), true, err
		}
	case name == "CEL":
		return s.celText(argument)
	case name == "ROUTE_NAME" && argument == "":
		return s.routed, s.routed != "", nil
	case name == "DOWNSTREAM_PEER_URI_SAN":
		return s.req.Peer, s.req.Peer != "", nil
	}
	return "", false, fmt.Errorf("unsupported command operator %s(%s)", name, argument)
}

// headerToMetadata interprets Envoy's header_to_metadata filter, which copies header values into metadata.
// The filter skips empty values and values of 8 KiB or more. A rule may rewrite the value with a regular
// expression. If the expression does not match, the value is copied unchanged.
func (s *stream) headerToMetadata(c *headermetav3.Config) error {
	added := map[string]map[string]any{}
	for _, rule := range c.GetRequestRules() {
		if err := checkModelled(strings.ToLower(rule.GetHeader())); err != nil {
			return err
		}
		value, present := s.header(rule.GetHeader())
		if present && rule.GetRemove() {
			s.removeHeader(rule.GetHeader())
		}
		kv := rule.GetOnHeaderPresent()
		if !present {
			kv = rule.GetOnHeaderMissing()
		}
		if kv == nil {
			continue
		}
		if kv.GetValue() != "" {
			value = kv.GetValue()
		} else if rw := kv.GetRegexValueRewrite(); rw != nil {
			re, err := s.proxy.regexp(rw.GetPattern().GetRegex())
			if err != nil {
				return err
			}
			value = re.ReplaceAllString(value, backReference.ReplaceAllString(strings.ReplaceAll(rw.GetSubstitution(), "$", "$$"), "$${$1}"))
		}
		if value == "" || len(value) >= 8<<10 {
			continue
		}
		if kv.GetType() != headermetav3.Config_STRING || kv.GetMetadataNamespace() == "" {
			return fmt.Errorf("the rule for header %s must set string metadata in an explicit namespace, but has namespace %q and type %s", rule.GetHeader(), kv.GetMetadataNamespace(), kv.GetType())
		}
		if added[kv.GetMetadataNamespace()] == nil {
			added[kv.GetMetadataNamespace()] = map[string]any{}
		}
		added[kv.GetMetadataNamespace()][kv.GetKey()] = value
	}
	for namespace, values := range added {
		if s.metadata[namespace] == nil {
			s.metadata[namespace] = map[string]any{}
		}
		maps.Copy(s.metadata[namespace], values)
	}
	return nil
}

// backReference matches a group reference in an RE2 substitution.
var backReference = regexp.MustCompile(`\\([0-9])`)
