package xds

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"
	"strings"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// This file finds the holes in an encoded message and fills them. See envoy_stand_in.go for their purpose.

const (
	holeMark = "#~#" // followed by the hole's number in two hexadecimal digits
	holeSize = len(holeMark) + 2
	maxHoles = 256
)

// allHoles holds the text of all holes, which sort in the order of their numbers.
var allHoles = func() (text string) {
	for n := range maxHoles {
		text += fmt.Sprintf("%s%02x", holeMark, n)
	}
	return text
}()

func hole(n int) string { return allHoles[n*holeSize : (n+1)*holeSize] }

// A template is an encoded message or a string that has holes.
type template []segment

// A segment is constant text, followed by either a hole, the length of a field, or nothing.
type segment struct {
	text  []byte
	hole  int32 // -1 if there is none
	field int32 // the number of following segments that make up the field's value; 0 if there is no field
}

// parseText returns the template of a string, or nil if the string names a hole beyond the given count.
func parseText(text []byte, count int) (t template) {
	for {
		before, after, found := bytes.Cut(text, []byte(holeMark))
		if !found {
			return t.with(text)
		}
		n, err := strconv.ParseUint(string(after[:min(2, len(after))]), 16, 8)
		if err != nil || len(after) < 2 || int(n) >= count {
			return nil
		}
		t, text = append(t, segment{text: before, hole: int32(n)}), after[2:]
	}
}

// The with method appends constant text. The result is not nil.
func (t template) with(text []byte) template {
	if len(text) == 0 && t != nil {
		return t
	}
	return append(t, segment{text: text, hole: -1})
}

// parseMessage is like parseText for an encoded message. It also returns nil if the descriptor is nil.
func parseMessage(encoded []byte, message protoreflect.MessageDescriptor, count int) (t template) {
	const anyType, anyValue = 1, 2
	var packed protoreflect.MessageDescriptor // the type of an Any's value
	constant := 0                             // the start of the bytes that t does not cover yet
	for at := 0; at < len(encoded); {
		number, kind, tagSize := protowire.ConsumeTag(encoded[at:])
		if tagSize < 0 || message == nil {
			return nil
		}
		start := at + tagSize
		size := protowire.ConsumeFieldValue(number, kind, encoded[start:])
		if at = start + size; size < 0 {
			return nil
		}
		if kind != protowire.BytesType {
			continue
		}
		value, _ := protowire.ConsumeBytes(encoded[start:])
		isAny := message.FullName() == "google.protobuf.Any"
		if isAny && number == anyType {
			packed = descriptorOf(string(value))
		}
		if !bytes.Contains(value, []byte(holeMark)) {
			continue
		}
		var field template
		switch d := message.Fields().ByNumber(number); {
		case isAny && number == anyValue:
			field = parseMessage(value, packed, count)
		case d == nil:
		case d.Kind() == protoreflect.StringKind:
			field = parseText(value, count)
		default:
			field = parseMessage(value, d.Message(), count)
		}
		if field == nil {
			return nil
		}
		t, constant = append(append(t, segment{text: encoded[constant:start], hole: -1, field: int32(len(field))}), field...), at
	}
	return t.with(encoded[constant:])
}

// descriptorOf returns the message type for a type URL, or nil if it is unknown.
func descriptorOf(typeURL string) protoreflect.MessageDescriptor {
	if t, err := protoregistry.GlobalTypes.FindMessageByURL(typeURL); err == nil {
		return t.Descriptor()
	}
	return nil
}

// measure returns the size of the filled template from each segment to the end, followed by 0. It reuses the given buffer.
func (t template) measure(values []string, buffer []int32) []int32 {
	rest := slices.Grow(buffer, len(t)+1)[:len(t)+1]
	rest[len(t)] = 0
	for i := len(t) - 1; i >= 0; i-- {
		s := &t[i]
		size := len(s.text)
		if s.hole >= 0 {
			size += len(values[s.hole])
		} else if s.field > 0 {
			size += protowire.SizeVarint(uint64(rest[i+1] - rest[i+1+int(s.field)]))
		}
		rest[i] = rest[i+1] + int32(size)
	}
	return rest
}

// minSharedText is the length from which a reference to a template's text takes less memory than a copy.
const minSharedText = 64

// fill returns the template with the given values in its holes. A large result refers to the template's long texts.
func (t template) fill(values []string) pieces {
	rest := t.measure(values, make([]int32, 0, 512))
	size, count, minShared := int(rest[0]), 1, minSharedText
	if size < minPieced {
		minShared = minPieced
	}
	for i := range t {
		if n := len(t[i].text); n >= minShared {
			size, count = size-n, count+2
		}
	}
	out, copied := make(pieces, 0, count), make([]byte, 0, size)
	for i := range t {
		if text := t[i].text; len(text) < minShared {
			copied = append(copied, text...)
		} else {
			out, copied = append(out, copied, text), copied[len(copied):]
		}
		copied = t.appendVariable(copied, i, values, rest)
	}
	return append(out, copied)
}

// appendTo appends the filled template.
func (t template) appendTo(out []byte, values []string) []byte {
	rest := t.measure(values, make([]int32, 0, 32))
	out = slices.Grow(out, int(rest[0]))
	for i := range t {
		out = t.appendVariable(append(out, t[i].text...), i, values, rest)
	}
	return out
}

// appendVariable appends what follows the text of a segment. The last parameter is the result of measure.
func (t template) appendVariable(out []byte, i int, values []string, rest []int32) []byte {
	if s := &t[i]; s.hole >= 0 {
		return append(out, values[s.hole]...)
	} else if s.field > 0 {
		return binary.AppendUvarint(out, uint64(rest[i+1]-rest[i+1+int(s.field)]))
	}
	return out
}

// A resourceTemplate generates a resource or a listener.
type resourceTemplate struct {
	model    *Resource        // as built for the stand-in
	listener *unboundListener // nil for any other resource
	name     template
	body     template // nil if there are no holes; for a listener, only the fields before its metadata
	rest     template // the fields after a listener's metadata
}

// parseResource returns the template for a stand-in's resource, or false if there is none.
func parseResource(r *Resource, l *unboundListener, count int) (t resourceTemplate, ok bool) {
	t = resourceTemplate{model: r, listener: l, name: parseText([]byte(r.Name), count)}
	body := r.head().join()
	switch {
	case r.tail != nil || t.name == nil:
		return t, false
	case !bytes.Contains(body, []byte(holeMark)):
		return t, !strings.Contains(r.Name, holeMark)
	case l == nil:
		t.body = parseMessage(body, descriptorOf(r.Body.GetTypeUrl()), count)
		return t, t.body != nil
	}
	before, after := cutField(body, listenerMetadataField)
	listener := (*listenerv3.Listener)(nil).ProtoReflect().Descriptor()
	t.body, t.rest = parseMessage(before, listener, count), parseMessage(after, listener, count)
	return t, t.body != nil && t.rest != nil
}

// cutField returns the fields of a valid message that precede and that follow the field with the given number.
func cutField(message []byte, field protowire.Number) (before, after []byte) {
	for at := 0; at < len(message); {
		number, _, size := protowire.ConsumeField(message[at:])
		if number == field {
			return message[:at], message[at+size:]
		}
		at += size
	}
	return message, nil
}

// addTo adds the resource with the given values in its holes.
func (t *resourceTemplate) addTo(b *builder, values []string) {
	switch {
	case t.body == nil && t.listener == nil:
		b.addCached(t.model)
		return
	case t.body == nil:
		b.listeners = append(b.listeners, t.listener)
		return
	}
	name, body := t.model.Name, t.body.fill(values)
	if strings.Contains(name, holeMark) {
		name = string(t.name.appendTo(nil, values))
	}
	if t.listener == nil {
		r := b.piecedResource(t.model.Type, name, body)
		r.arrangement = t.model.arrangement
		b.addCached(r)
		return
	}
	rest := t.rest.fill(values)
	b.addEncodedListener(new(*t.listener), name, slices.Concat(body, pieces{versionField(version(append(body, rest...)...))}, rest))
}
