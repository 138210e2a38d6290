package xds

import (
	"reflect"
	"testing"
)

// changeEachField changes one field of v at a time, including nested fields, and calls visit after each change.
func changeEachField(t *testing.T, v reflect.Value, path string, visit func(path string)) {
	switch {
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			changeEachField(t, v.Field(i), path+"."+v.Type().Field(i).Name, visit)
		}
		return
	case v.Kind() == reflect.Slice && v.Len() > 0:
		changeEachField(t, v.Index(0), path, visit)
		return
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
	case v.Kind() == reflect.String:
		v.SetString("x")
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.CanInt() || v.CanUint():
		v.Set(reflect.ValueOf(1).Convert(v.Type()))
	default:
		t.Fatalf("%s: extend this test for the type %s", path, v.Type())
	}
	visit(path)
	v.SetZero()
}

func TestCatalogsCompareEveryField(t *testing.T) {
	a, b := Kubernetes{Calls: make([]KubernetesCall, 1)}, Kubernetes{Calls: make([]KubernetesCall, 1)}
	changeEachField(t, reflect.ValueOf(&a).Elem(), "Kubernetes", func(path string) {
		if equalKubernetes(a, b) {
			t.Errorf("%s is not compared", path)
		}
	})
	if !equalKubernetes(a, b) {
		t.Error("equal lists differ")
	}
}
