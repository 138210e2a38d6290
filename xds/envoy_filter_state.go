package xds

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	setfilterstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httpsetstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	networkfilterstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	celformatterv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/formatter/cel/v3"
	"google.golang.org/protobuf/types/known/anypb"
)

// This file holds the helpers that set and read filter state, including lookup tables in CEL.

// setFilterState returns a filter that sets a filter state key. The format parameter gives the value in
// Envoy's access log format syntax.
func setFilterState(key, format string) *httpsetstatev3.Config {
	return &httpsetstatev3.Config{OnRequestHeaders: []*setfilterstatev3.FilterStateValue{filterStateValue(key, format)}}
}

// filterStateValue returns one entry for a set_filter_state filter.
func filterStateValue(key, format string) *setfilterstatev3.FilterStateValue {
	return &setfilterstatev3.FilterStateValue{
		Key:        &setfilterstatev3.FilterStateValue_ObjectKey{ObjectKey: key},
		FactoryKey: "envoy.string",
		Value: &setfilterstatev3.FilterStateValue_FormatString{FormatString: &corev3.SubstitutionFormatString{
			Format: &corev3.SubstitutionFormatString_TextFormatSource{TextFormatSource: &corev3.DataSource{
				Specifier: &corev3.DataSource_InlineString{InlineString: format},
			}},
		}},
	}
}

// The egress classifier is a sequence of filter state values, each of which a CEL expression computes from the earlier
// ones. Envoy's matchers cannot take its place, because they belong to a listener or run only after data has arrived.

// computed is like celState, but the expression may use CEL's string functions.
// Those functions require a formatter with cel_config. The bootstrap must not name one, because Envoy 1.39 lacks the field and
// would not start.
func (b *builder) computed(key, expression string) *setfilterstatev3.FilterStateValue {
	v := celState(key, expression)
	v.GetFormatString().Formatters = []*corev3.TypedExtensionConfig{b.filterConfig("envoy.formatter.cel", &celformatterv3.Cel{
		CelConfig: &corev3.CelExpressionConfig{EnableStringConversion: true, EnableStringConcat: true, EnableStringFunctions: true},
	})}
	return v
}

// shared makes a value available on the internal listener to which the connection or request is forwarded. The value
// must be hashable, because a connection pool keeps the filter state of the call that created it.
func shared(v *setfilterstatev3.FilterStateValue) *setfilterstatev3.FilterStateValue {
	v.FactoryKey, v.SharedWithUpstream = "envoy.hashable_string", setfilterstatev3.FilterStateValue_ONCE
	return v
}

// forEnvoy makes a value use the factory that is registered for its key, so that Envoy itself can read the value.
func forEnvoy(v *setfilterstatev3.FilterStateValue) *setfilterstatev3.FilterStateValue {
	v.FactoryKey = ""
	return v
}

// stateFormat returns the format of a filter state value.
func stateFormat(key string) string { return "%FILTER_STATE(" + key + ":PLAIN)%" }

// stateText returns the CEL expression for a filter state value. The expression fails if the key is not set.
func stateText(key string) string { return "string(filter_state['" + key + "'])" }

// stateIs returns a CEL expression that compares a filter state value with a constant.
func stateIs(key, value string) string { return "filter_state['" + key + "']==b'" + value + "'" }

// hasState returns a CEL expression that reports whether a filter state key is set.
func hasState(key string) string { return "('" + key + "' in filter_state)" }

// byDialedPort returns the CEL expression that looks up the dialed port in a map. The expression fails for other ports.
func byDialedPort(values map[uint32]string) string {
	var entries []string
	for _, port := range sortedPorts(values) {
		entries = append(entries, portText(port)+":'"+values[port]+"'")
	}
	return "{" + strings.Join(entries, ",") + "}[destination.port]"
}

// plainName returns the CEL expression that removes the trailing dot from a lowercase host name. The result is empty
// unless the name is a plain DNS name, because the proxy may resolve the name or send it to a forward proxy.
func plainName(name string) string {
	return "size(" + name + ")>254||!" + name + ".matches('^([a-z0-9_-]+[.])*[a-z0-9_-]+[.]?$')?'':" +
		name + ".endsWith('.')?" + name + ".substring(0,size(" + name + ")-1):" + name
}

// chooseCluster returns a network filter that selects the cluster for the TCP proxy filter that follows it.
// The format parameter gives the cluster name in Envoy's access log format syntax.
func chooseCluster(format string) *networkfilterstatev3.Config {
	cluster := filterStateValue("envoy.tcp_proxy.cluster", format)
	cluster.FactoryKey = "" // use the factory that is registered for the object key
	return &networkfilterstatev3.Config{OnNewConnection: []*setfilterstatev3.FilterStateValue{cluster}}
}

// stateByECDS is like connectionState, but the values are in the named ECDS resource. The listener does not start
// until it has received the resource.
func stateByECDS(name string) *listenerv3.Filter {
	return &listenerv3.Filter{Name: name, ConfigType: &listenerv3.Filter_ConfigDiscovery{
		ConfigDiscovery: &corev3.ExtensionConfigSource{ConfigSource: adsSource(), TypeUrls: []string{typeURL(&networkfilterstatev3.Config{})}},
	}}
}

// sortedPorts returns the keys of a map in ascending order.
func sortedPorts[T any](m map[uint32]T) []uint32 { return slices.Sorted(maps.Keys(m)) }

// celState returns a filter state value that sets a key to the result of a CEL expression. The key stays
// unchanged if the result is empty or an error, such as a missing map key.
func celState(key, expression string) *setfilterstatev3.FilterStateValue {
	v := filterStateValue(key, "%CEL("+expression+")%")
	v.SkipIfEmpty, v.GetFormatString().OmitEmptyValues = true, true
	return v
}

// lookupEntry maps a dialed address and port, such as "10.0.0.3:2380", to a value.
type lookupEntry struct{ dialed, value string }

// lookupExpressions returns CEL expressions that look up the value of a subject expression in the entries, which it
// sorts. At most one of the expressions yields a value. The others are empty or fail.
func lookupExpressions(subject string, entries []lookupEntry, perExpression int) (out []string) {
	slices.SortFunc(entries, func(a, b lookupEntry) int { return strings.Compare(a.dialed, b.dialed) })
	for some := range slices.Chunk(entries, perExpression) {
		var text strings.Builder
		fmt.Fprintf(&text, "%[1]s<'%s'||%[1]s>'%[3]s'?'':", subject, some[0].dialed, some[len(some)-1].dialed)
		writeSearch(&text, subject, some)
		out = append(out, text.String()+"["+subject+"]")
	}
	return out
}

// writeSearch writes a CEL expression for the map that contains the subject, if any entry does.
func writeSearch(text *strings.Builder, subject string, sorted []lookupEntry) {
	const perMap = 32
	if half := len(sorted) / 2; len(sorted) > perMap {
		text.WriteString("(" + subject + "<'" + sorted[half].dialed + "'?")
		writeSearch(text, subject, sorted[:half])
		text.WriteByte(':')
		writeSearch(text, subject, sorted[half:])
		text.WriteByte(')')
		return
	}
	separator := "{'"
	for _, e := range sorted {
		for _, s := range [...]string{separator, e.dialed, "':'", e.value} {
			text.WriteString(s)
		}
		separator = "','"
	}
	text.WriteString("'}")
}

// lookupDialed returns filter state values that set a key to the value of the entry for the connection's
// original destination. They leave the key unchanged if there is no such entry. lookupDialed sorts the entries.
//
// Envoy's matchers have maps, but a matcher is part of its listener, so changing it would drain connections.
// CEL has maps too, but builds them again for each evaluation. The expressions therefore use binary search to
// find one small map.
func lookupDialed(key string, entries []lookupEntry) []*setfilterstatev3.FilterStateValue {
	const perExpression = 256 // keeps an expression below CEL's limit of 100,000 characters
	var out []*setfilterstatev3.FilterStateValue
	for _, expression := range lookupExpressions("destination.address", entries, perExpression) {
		out = append(out, celState(key, expression))
	}
	return out
}

// readListenerState returns the values that an encoded set_filter_state listener filter sets, or nil for any other resource.
func readListenerState(resource *anypb.Any) []*setfilterstatev3.FilterStateValue {
	var extension corev3.TypedExtensionConfig
	var filter listenerstatev3.Config
	if resource.UnmarshalTo(&extension) != nil || extension.GetTypedConfig().UnmarshalTo(&filter) != nil {
		return nil
	}
	return filter.OnAccept
}
