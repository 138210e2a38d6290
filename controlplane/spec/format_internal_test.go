package spec

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"buf.build/go/protovalidate"
	"google.golang.org/protobuf/reflect/protoreflect"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestNewFieldsAreListed checks every field and every value of an enumerated field. Each must either appear
// in testdata/format-3.fields, which lists everything that log format 3 supports, or declare a newer format
// with the since_format option or in valuesSince. That file must never change.
func TestNewFieldsAreListed(t *testing.T) {
	b, err := os.ReadFile(filepath.Join("testdata", "format-3.fields"))
	if err != nil {
		t.Fatal(err)
	}
	old := strings.Fields(string(b))
	for name, since := range declaredFormats(t) {
		if listed := slices.Contains(old, name); listed == (since > 0) {
			t.Errorf("%s: listed in format-3.fields: %v; format in since_format or valuesSince: %d", name, listed, since)
		}
	}
}

// releasedFormat is the newest log format that a release writes.
const releasedFormat = 6

// TestReleasedFormatsAreClosed checks that no field or value was added to a released log format, or removed from one.
// A released server would accept a document with such a field, and would then not enforce the field.
func TestReleasedFormatsAreClosed(t *testing.T) {
	declared := declaredFormats(t)
	for format := uint32(baseFormat); format <= releasedFormat; format++ {
		file := fmt.Sprintf("testdata/format-%d.fields", format)
		b, err := os.ReadFile(file)
		if err != nil {
			t.Error(err)
		}
		released := strings.Fields(string(b))
		for _, name := range released {
			if since, ok := declared[name]; !ok || max(since, baseFormat) != format {
				t.Errorf("%s was released in log format %d, but it was removed or has another format", name, format)
			}
		}
		var added []string
		for name, since := range declared {
			if since == format && !slices.Contains(released, name) {
				added = append(added, name)
			}
		}
		if slices.Sort(added); len(added) > 0 {
			t.Errorf("log format %d is released, and %s does not list these fields and values; declare format %d for them in since_format or valuesSince:\n%s",
				format, file, releasedFormat+1, strings.Join(added, "\n"))
		}
	}
}

// declaredFormats returns the log format that each field and each value of an enumerated field declares, or zero.
func declaredFormats(t *testing.T) map[string]uint32 {
	formats := map[string]uint32{}
	seen := map[protoreflect.FullName]bool{}
	var walk func(protoreflect.MessageDescriptor)
	walk = func(md protoreflect.MessageDescriptor) {
		if seen[md.FullName()] || !strings.HasPrefix(string(md.FullName()), "zt.") {
			return
		}
		seen[md.FullName()] = true
		for i := range md.Fields().Len() {
			fd := md.Fields().Get(i)
			rules, err := protovalidate.ResolveFieldRules(fd)
			if err != nil {
				t.Fatal(err)
			}
			for _, value := range append([]string{""}, rules.GetString().GetIn()...) {
				formats[strings.TrimSuffix(string(fd.FullName())+"="+value, "=")] = max(sinceFormat(fd), valuesSince[fd.FullName()][value])
			}
			if fd.Message() != nil && !fd.IsMap() {
				walk(fd.Message())
			}
		}
	}
	walk((&ztv1.Document{}).ProtoReflect().Descriptor())
	return formats
}
