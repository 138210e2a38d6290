package text

import (
	"maps"
	"slices"
	"strings"

	"buf.build/gen/go/bufbuild/protovalidate/protocolbuffers/go/buf/validate"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// keySuffix ends the name of the field that stands for the keys of a map.
const keySuffix = " (key)"

func rulesOf(fd protoreflect.FieldDescriptor) *validate.FieldRules {
	rules, _ := proto.GetExtension(fd.Options(), validate.E_Field).(*validate.FieldRules)
	return rules
}

// fieldName returns a name such as "grant.to.paths". It returns false if the field is exempt or has a fixed list of values.
func fieldName(parent string, fd protoreflect.FieldDescriptor) (string, bool) {
	name := strings.TrimPrefix(parent+"."+fd.JSONName(), ".")
	rules := rulesOf(fd)
	return name, exempt[name] == "" && len(rules.GetString().GetIn())+len(rules.GetRepeated().GetItems().GetString().GetIn()) == 0
}

// stringFields returns the names of all strings that a message can contain.
func stringFields(parent string, md protoreflect.MessageDescriptor) (out []string) {
	for i := range md.Fields().Len() {
		fd := md.Fields().Get(i)
		name, tested := fieldName(parent, fd)
		if !tested {
			continue
		}
		if fd.IsMap() {
			out, fd = append(out, name+keySuffix), fd.MapValue()
		}
		if fd.Kind() == protoreflect.StringKind {
			out = append(out, name)
		} else if fd.Message() != nil {
			out = append(out, stringFields(name, fd.Message())...)
		}
	}
	return out
}

// A slot is one string in a document.
type slot struct {
	field, value string
	room         int // the number of further entries that its list or map may have
	// put replaces the string and the entries that an earlier call has added. It needs a value, and can take room more.
	put func(values ...string)
}

// eachSlot visits the strings of a message in a fixed order. The visitor may change each of them.
func eachSlot(parent string, m protoreflect.Message, visit func(slot)) {
	for i := range m.Descriptor().Fields().Len() {
		fd := m.Descriptor().Fields().Get(i)
		switch name, tested := fieldName(parent, fd); {
		case !tested || !m.Has(fd):
		case fd.IsMap():
			mapSlots(name, fd, m.Mutable(fd).Map(), visit)
		case fd.IsList():
			listSlots(name, fd, m.Mutable(fd).List(), visit)
		case fd.Message() != nil:
			eachSlot(name, m.Mutable(fd).Message(), visit)
		case fd.Kind() == protoreflect.StringKind:
			visit(slot{field: name, value: m.Get(fd).String(), put: func(v ...string) { m.Set(fd, protoreflect.ValueOfString(v[0])) }})
		}
	}
}

func listSlots(name string, fd protoreflect.FieldDescriptor, list protoreflect.List, visit func(slot)) {
	for i := range list.Len() {
		if fd.Message() != nil {
			eachSlot(name, list.Get(i).Message(), visit)
		} else if n := list.Len(); fd.Kind() == protoreflect.StringKind {
			visit(slot{name, list.Get(i).String(), max(0, int(rulesOf(fd).GetRepeated().GetMaxItems())-n), func(values ...string) {
				list.Truncate(n)
				list.Set(i, protoreflect.ValueOfString(values[0]))
				for _, v := range values[1:] {
					list.Append(protoreflect.ValueOfString(v))
				}
			}})
		}
	}
}

func mapSlots(name string, fd protoreflect.FieldDescriptor, m protoreflect.Map, visit func(slot)) {
	keys := map[string]protoreflect.MapKey{}
	m.Range(func(k protoreflect.MapKey, _ protoreflect.Value) bool {
		keys[k.String()] = k
		return true
	})
	for _, text := range slices.Sorted(maps.Keys(keys)) {
		key := keys[text]
		if fd.MapValue().Message() != nil {
			eachSlot(name, m.Get(key).Message(), visit)
		} else {
			visit(slot{field: name, value: m.Get(key).String(), put: func(v ...string) { m.Set(key, protoreflect.ValueOfString(v[0])) }})
		}
		value, current := m.Get(key), []string{text}
		visit(slot{name + keySuffix, text, max(0, int(rulesOf(fd).GetMap().GetMaxPairs())-m.Len()), func(values ...string) {
			for _, k := range current {
				m.Clear(protoreflect.ValueOfString(k).MapKey())
			}
			for _, k := range values {
				m.Set(protoreflect.ValueOfString(k).MapKey(), value)
			}
			current = values
		}})
	}
}
