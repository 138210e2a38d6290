package state_test

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// releasedFormat is the newest log format that a release writes. Released servers claim to support it, so it cannot
// gain anything that they would ignore.
const releasedFormat = 6

// firstListedFormat is the oldest log format that has a list of its fields. Each list includes the older formats.
const firstListedFormat = 5

// TestReleasedFormatIsClosed checks that the released fields, enum values, and features are unchanged, and that all
// others require a newer format.
func TestReleasedFormatIsClosed(t *testing.T) {
	for format := uint32(firstListedFormat); format <= releasedFormat; format++ {
		checkClosed(t, format)
	}
}

func checkClosed(t *testing.T, closed uint32) {
	formats := logSchema(t)
	file := fmt.Sprintf("testdata/format-%d.fields", closed)
	if _, err := os.Stat(file); *update && closed == state.Format && errors.Is(err, os.ErrNotExist) {
		if err := os.WriteFile(file, []byte(strings.Join(slices.Sorted(maps.Keys(formats)), "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	released, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.SplitSeq(strings.TrimSpace(string(released)), "\n") {
		if _, ok := formats[line]; !ok {
			t.Errorf("%q is released, but it was removed or changed", line)
		}
		delete(formats, line)
	}
	for line, format := range formats {
		if format <= closed || format > state.Format {
			t.Errorf("%q is new and has log format %d, but formats up to %d are released and state.Format is %d; "+
				`see "Add a log format" in docs/development/formats.md`, line, format, closed, state.Format)
		}
	}
}

// TestNewestFormat checks the steps that must accompany an increase of state.Format.
func TestNewestFormat(t *testing.T) {
	for _, extension := range []string{"entries", "snapshot"} {
		pattern := fmt.Sprintf("testdata/format-%d*.%s", state.Format, extension)
		if files, _ := filepath.Glob(pattern); len(files) == 0 {
			t.Errorf("no fixture matches %s; add a sample to TestGoldenEntries and TestGoldenSnapshots", pattern)
		}
	}
	if got := state.FieldsOf(state.Format).Format(); got != state.Format {
		t.Errorf("FieldsOf(%d) returns a feature of format %d; add a feature for the new format's document fields", state.Format, got)
	}
}

// logSchema returns a line for each field, enum value, and feature of the log, with the format that it requires. The
// format of a field that no entry can contain is taken to be state.Format.
func logSchema(t *testing.T) map[string]uint32 {
	formats := map[string]uint32{}
	for _, root := range []proto.Message{&logv1.Entry{}, &logv1.Record{}, &logv1.AuditRecord{}} {
		setEachField(root.ProtoReflect(), func(line string) {
			if _, ok := formats[line]; !ok {
				formats[line] = state.Format
			}
			if e, ok := root.(*logv1.Entry); ok {
				formats[line] = min(formats[line], state.FormatOf(e))
			}
		})
	}
	source, err := os.ReadFile("format_features.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range regexp.MustCompile(`(\w+) +Feature = "(.*)"`).FindAllStringSubmatch(string(source), -1) {
		format := state.Feature(m[2]).Format()
		formats[fmt.Sprintf("feature %s %d", m[1], format)] = format
	}
	return formats
}

// setEachField calls visit for each field and enum value below m, while only that field and its parents are set.
func setEachField(m protoreflect.Message, visit func(line string)) {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		fd := fields.Get(i)
		kind, value := fd.Kind().String(), setField(m, fd, 1)
		if fd.Message() != nil {
			kind = string(fd.Message().FullName())
		}
		visit(fmt.Sprintf("field %s %d %s %s", fd.FullName(), fd.Number(), fd.Cardinality(), kind))
		if child, ok := value.Interface().(protoreflect.Message); ok && strings.HasPrefix(string(child.Descriptor().FullName()), "zt.") {
			setEachField(child, visit)
		}
		for j := 0; fd.Enum() != nil && j < fd.Enum().Values().Len(); j++ {
			v := fd.Enum().Values().Get(j)
			setField(m, fd, v.Number())
			visit(fmt.Sprintf("value %s %d", v.FullName(), v.Number()))
		}
		m.Clear(fd)
	}
}

// setField gives a field a single value, which it returns.
func setField(m protoreflect.Message, fd protoreflect.FieldDescriptor, enum protoreflect.EnumNumber) (v protoreflect.Value) {
	nonzero := func(zero protoreflect.Value) protoreflect.Value {
		for _, sample := range []any{true, int32(1), int64(1), uint32(1), uint64(1), float32(1), float64(1), "x", []byte("x"), enum} {
			if reflect.TypeOf(sample) == reflect.TypeOf(zero.Interface()) {
				return protoreflect.ValueOf(sample)
			}
		}
		return zero // an empty message
	}
	m.Clear(fd)
	switch {
	case fd.IsMap():
		entries := m.Mutable(fd).Map()
		v = nonzero(entries.NewValue())
		entries.Set(nonzero(fd.MapKey().Default()).MapKey(), v)
	case fd.IsList():
		list := m.Mutable(fd).List()
		v = nonzero(list.NewElement())
		list.Append(v)
	default:
		v = nonzero(m.NewField(fd))
		m.Set(fd, v)
	}
	return v
}
