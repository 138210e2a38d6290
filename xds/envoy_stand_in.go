package xds

import (
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"
)

// Most resources of a workload differ from those of other workloads only in names. Building, validating and encoding their
// nested messages takes a hundred times as long as copying the bytes. A Cache therefore builds such resources once for a
// stand-in, whose names are holes, and fills the holes in the encoded result for each workload.
//
// A template enters the Cache only after it has reproduced an ordinary build. That check rejects any text of the spec that
// looks like a hole. It covers only one workload, so the stand-in must preserve every field that the build function reads, and
// every property of a name that it tests. If the function derives something from a name, the stand-in must set holes.unfit.

// holes collects the values that a stand-in replaces.
type holes struct {
	values []string // by the number of their hole
	unfit  bool     // a value cannot be replaced
}

// workloadHoles is the number of holes that every stand-in has: the workload's namespace, name and identity.
const workloadHoles = 3

// of returns a new hole for a name. The name must be printable, because the validation of the stand-in must apply to it too.
func (h *holes) of(name string) string {
	for i := range len(name) {
		h.unfit = h.unfit || name[i] < ' ' || name[i] > '~'
	}
	return h.ofText(name)
}

// ofText is like of, for the value of a field that accepts any text.
func (h *holes) ofText(text string) string {
	if h.unfit = h.unfit || len(h.values) == maxHoles; h.unfit || text == "" { // the encoder omits empty fields
		return text
	}
	h.values = append(h.values, text)
	return hole(len(h.values) - 1)
}

// ofEach returns a new hole for each name.
func (h *holes) ofEach(names []string) []string {
	out := slices.Clone(names)
	for i, name := range out {
		out[i] = h.of(name)
	}
	return out
}

// ordered returns a function that maps the names to holes that compare like the names, as is necessary for the keys of a
// map. It sorts the names.
func (h *holes) ordered(names []string) func(name string) string {
	slices.Sort(names)
	names = slices.Compact(names)
	replaced := h.ofEach(names)
	return func(name string) string {
		i, _ := slices.BinarySearch(names, name)
		return replaced[i]
	}
}

// ofLabels replaces each label of a name, and uses the same hole for equal labels. Names that are joined from such results
// are equal exactly if the real names are.
func (h *holes) ofLabels(name, separator string) string {
	labels := strings.Split(name, separator)
	for i, label := range labels {
		if n := slices.Index(h.values[workloadHoles:], label); n >= 0 {
			labels[i] = hole(workloadHoles + n)
		} else if label != meshSuffix[1:] {
			labels[i] = h.of(label)
		}
	}
	return strings.Join(labels, separator)
}

// firstNumberHole is the first of the numbers, which no port can have, that stand for holes.
const firstNumberHole = 1 << 16

// ofPort returns a stand-in for a port number, which may only be passed to portOrHole.
func (h *holes) ofPort(port uint32) uint32 {
	h.of(strconv.Itoa(int(port)))
	return firstNumberHole + uint32(len(h.values)-1)
}

// portOrHole returns the text of a port number, or of a result of holes.ofPort.
func portOrHole(port uint32) string {
	if port >= firstNumberHole {
		return hole(int(port - firstNumberHole))
	}
	return strconv.Itoa(int(port))
}

// These values mark the inputs in a Cache that have no templates.
type (
	builtOnce  struct{} // a template is worth its cost only if a second build has the same stand-in
	unsuitable struct{} // the templates did not reproduce an ordinary build
)

// standInWorkload is the value of Config.Workload in a stand-in.
var standInWorkload = hole(0) + "/" + hole(1)

// A standInBuffer holds the current stand-in of the builders for one Config, which need dozens, but only one at a time.
type standInBuffer struct {
	config Config
	holes  holes
}

// newStandIn returns the settings of b.c that many workloads have in common, with holes for the workload's name and identity.
// The results are valid until the next call.
func (b *builder) newStandIn() (*Config, *holes) {
	if b.standIn == nil {
		b.standIn = new(standInBuffer)
	}
	c, h := &b.standIn.config, &b.standIn.holes
	*c = *b.c
	c.Inbound, c.Destinations, c.TCPCalls, c.Egress, c.UngrantedEgress = nil, nil, nil, nil, nil
	c.Providers, c.StripHeaders, c.Interception.Served, c.Kubernetes = nil, nil, nil, Kubernetes{}
	c.InstanceCA, c.Permits = nil, nil
	c.Workload, c.ID = standInWorkload, hole(2)
	namespace, name, _ := strings.Cut(b.c.Workload, "/")
	*h = holes{values: append(slices.Grow(h.values[:0], 16), namespace, name, b.c.ID)}
	return c, h
}

// addSharedFor adds the resources and listeners that the build function adds for an input, from templates if possible. The
// standIn function returns a stand-in for the input. It also completes the result of newStandIn with the other fields
// that the build function reads. The build function must use nothing but its parameters, and must be the same for each kind.
//
// An ordinary build receives all of b.c. If the build function reads a field that the stand-in lacks, a golden configuration
// with that field therefore either gets a wrong result or causes a rejected template. TestCache fails in both cases.
func addSharedFor[T any](b *builder, kind string, input T, standIn func(*Config, *holes) T, build func(*builder, T)) {
	if b.cache == nil || b.withoutTemplates || b.c.Gateway != nil { // a gateway has nothing in common with others
		build(b, input)
		return
	}
	c, h := b.newStandIn()
	anonymous := standIn(c, h)
	var key cacheKey
	var known any = unsuitable{}
	if !h.unfit {
		key = cacheKey{kind, fingerprint(c, anonymous, len(h.values)).name(), b.host}
		known = b.cache.load(key)
	}
	if templates, ok := known.([]resourceTemplate); ok {
		b.addTemplates(templates, h.values)
		return
	}
	run := func(c *Config, input T) *builder {
		own := b.with(c)
		own.withoutTemplates = true
		build(own, input)
		return own
	}
	result := run(b.c, input)
	if known == nil {
		b.cache.store(key, builtOnce{}, 0)
	} else if known == (builtOnce{}) && len(result.errs) == 0 {
		result = b.learnTemplates(key, run(c, anonymous), h.values, result)
	}
	b.out, b.listeners, b.errs = append(b.out, result.out...), append(b.listeners, result.listeners...), append(b.errs, result.errs...)
}

// addShared is like addSharedFor without an input. The keep function may be nil.
func (b *builder) addShared(kind string, keep func(standIn *Config), build func(*builder)) {
	addSharedFor(b, kind, false, func(c *Config, _ *holes) bool {
		if keep != nil {
			keep(c)
		}
		return false
	}, func(b *builder, _ bool) { build(b) })
}

// encodeSharedFor is like addSharedFor, but returns the encoding of one message instead of adding resources.
func encodeSharedFor[T any](b *builder, kind string, input T, standIn func(*Config, *holes) T, build func(*builder, T) proto.Message) pieces {
	own := b.with(b.c)
	addSharedFor(own, kind, input, standIn, func(b *builder, input T) { b.add("", build(b, input)) })
	if b.errs = append(b.errs, own.errs...); len(own.out) == 0 {
		return nil
	}
	return own.out[0].head()
}

// encodeShared is like encodeSharedFor without an input.
func (b *builder) encodeShared(kind string, keep func(standIn *Config), build func(*builder) proto.Message) pieces {
	return encodeSharedFor(b, kind, false, func(c *Config, _ *holes) bool {
		keep(c)
		return false
	}, func(b *builder, _ bool) proto.Message { return build(b) })
}

func (b *builder) addTemplates(templates []resourceTemplate, values []string) {
	for i := range templates {
		templates[i].addTo(b, values)
	}
}

// learnTemplates stores the templates of what has been built for a stand-in, provided that they reproduce the ordinary build
// with the given values. It returns a builder with the same results as the ordinary one.
func (b *builder) learnTemplates(key cacheKey, standIn *builder, values []string, ordinary *builder) *builder {
	var templates []resourceTemplate
	size, valid := 0, len(standIn.errs) == 0
	parse := func(r *Resource, l *unboundListener) {
		t, ok := parseResource(r, l, len(values))
		templates, size, valid = append(templates, t), size+r.Size(), valid && ok
	}
	for _, r := range standIn.out {
		parse(r.Resource, nil)
	}
	for _, l := range standIn.listeners {
		l.cached = true
		parse(l.Resource, l)
	}
	filled := b.with(b.c)
	if valid {
		filled.addTemplates(templates, values)
	}
	same := func(x, y *Resource) bool {
		return x.Name == y.Name && x.Version == y.Version && x.arrangement == y.arrangement
	}
	if !valid || !slices.EqualFunc(filled.out, ordinary.out, func(x, y addedResource) bool { return same(x.Resource, y.Resource) }) ||
		!slices.EqualFunc(filled.listeners, ordinary.listeners, func(x, y *unboundListener) bool { return same(x.Resource, y.Resource) && x.binding == y.binding }) {
		b.cache.store(key, unsuitable{}, 0)
		return ordinary
	}
	b.cache.store(key, templates, size)
	return filled
}

// standIn returns a copy of a port that has a hole for its name, and lacks the fields that only its routes and clusters need.
func (in *Inbound) standIn(h *holes) *Inbound {
	out := *in
	out.Name, out.Port, out.Target, out.HealthPath, out.Hosts, out.KubernetesHosts = h.of(in.Name), 0, "", "", nil, nil
	return &out
}

// standIn returns a copy of a destination for a build function that compares none of its names. The copy lacks the
// fields that select among the ports of a service.
func (d *Destination) standIn(h *holes) Destination {
	out := d.withoutSelectors()
	h.unfit = h.unfit || d.hashesName() || d.route() != nil
	out.Service, out.Port, out.ID, out.IDs, out.Host = h.of(d.Service), h.of(d.Port), h.of(d.ID), h.ofEach(d.IDs), h.of(d.Host)
	return out
}

// hashesName reports whether the resources for a destination may contain a hash of its name (see sessionCookie).
func (d *Destination) hashesName() bool { return d.Affinity.Cookie != "" && !d.Affinity.Opaque }

// withoutSelectors returns a copy of d without its routes and the fields by which a caller selects it.
// No cluster depends on them.
func (d *Destination) withoutSelectors() Destination {
	out := *d
	out.Aliases, out.ServiceNames, out.Ungranted, out.Number, out.PortNumber, out.BesideTCP, out.Temporary = nil, nil, nil, 0, 0, false, false
	out.Routes = nil
	return out
}
