package policy

import (
	"reflect"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// equal reports whether two values are deeply equal. It compares every field of every type, including
// unexported fields, so new fields need no change here. Index.Touched relies on this complete comparison,
// because a skipped field would leave proxies with an outdated configuration.
func equal[T any](a, b T) bool {
	return equalValues(reflect.ValueOf(&a).Elem(), reflect.ValueOf(&b).Elem())
}

// parsed lists the types that the equal function skips. A value of such a type is parsed from a string in a
// sibling field. Parsing the same string twice can produce values that are not deeply equal, so only the
// source strings are compared.
var parsed = map[reflect.Type]bool{
	reflect.TypeFor[*spec.Expr]():     true, // Conditions.CELText
	reflect.TypeFor[*time.Location](): true, // Window.Zone
	reflect.TypeFor[*ztv1.Grant]():    true, // the other fields of grant are parsed from it
	reflect.TypeFor[*ztv1.External](): true, // likewise for service

	reflect.TypeFor[*ztv1.DerivedFrom](): true, // the order of a merged route's rules reflects it
}

// equalValues is like reflect.DeepEqual, with two differences. It treats nil and empty collections as equal.
// It also ignores the parsed forms of CEL expressions and time zones.
func equalValues(a, b reflect.Value) bool {
	switch a.Kind() {
	case reflect.Pointer:
		if a.UnsafePointer() == b.UnsafePointer() {
			return true
		}
		return !a.IsNil() && !b.IsNil() && (parsed[a.Type()] || equalValues(a.Elem(), b.Elem()))
	case reflect.Struct:
		for i := range a.NumField() {
			if !equalValues(a.Field(i), b.Field(i)) {
				return false
			}
		}
		return true
	case reflect.Slice:
		if a.Len() != b.Len() {
			return false
		}
		if a.UnsafePointer() == b.UnsafePointer() {
			return true // most slices are shared with an unchanged document
		}
		for i := range a.Len() {
			if !equalValues(a.Index(i), b.Index(i)) {
				return false
			}
		}
		return true
	case reflect.Map:
		if a.Len() != b.Len() {
			return false
		}
		for entries := a.MapRange(); entries.Next(); {
			other := b.MapIndex(entries.Key())
			if !other.IsValid() || !equalValues(entries.Value(), other) {
				return false
			}
		}
		return true
	default:
		return a.Equal(b)
	}
}
