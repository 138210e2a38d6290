package xds

import (
	"reflect"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
)

// TestFingerprint checks that a change to any field of a Config changes its fingerprint.
func TestFingerprint(t *testing.T) {
	var c Config
	seen := map[digest]string{fingerprint(&c): "nothing"}
	changed := func(path string) {
		id := fingerprint(&c)
		if other, ok := seen[id]; ok {
			t.Errorf("changing %s yields the same fingerprint as changing %s", path, other)
		}
		seen[id] = path
	}
	var change func(path string, v reflect.Value)
	change = func(path string, v reflect.Value) {
		switch {
		case !v.CanSet(): // belongs to a netip.Prefix
			return
		case v.Type() == reflect.TypeFor[time.Time]():
			v.Set(reflect.ValueOf(time.Unix(1, 0)))
		case v.Kind() == reflect.Struct:
			for i := range v.NumField() {
				change(path+"."+v.Type().Field(i).Name, v.Field(i))
			}
			return
		case v.Kind() == reflect.Pointer:
			v.Set(reflect.New(v.Type().Elem()))
			defer change(path, v.Elem())
		case v.Kind() == reflect.Slice:
			v.Set(reflect.MakeSlice(v.Type(), 0, 1))
			changed(path + " to an empty list")
			v.SetLen(1)
			defer change(path+"[0]", v.Index(0))
		case v.Kind() == reflect.Map:
			v.Set(reflect.MakeMap(v.Type()))
			v.SetMapIndex(reflect.Zero(v.Type().Key()), reflect.Zero(v.Type().Elem()))
		case v.Kind() == reflect.String:
			v.SetString(strings.Repeat("x", 70)) // soon exceeds the buffer of the hash
		case v.Kind() == reflect.Bool:
			v.SetBool(true)
		default:
			v.Set(reflect.ValueOf(1).Convert(v.Type()))
		}
		changed(path)
	}
	change("Config", reflect.ValueOf(&c).Elem())
}

// TestCacheLimits checks that a Cache keeps an entry that is in use, and limits the others by number and by size.
func TestCacheLimits(t *testing.T) {
	for _, size := range []int{0, cacheGenerationSize / 10} {
		c, used := NewCache(new(sync.Mutex)), cacheKey{kind: "used"}
		c.store(used, true, 0)
		for i := range 3 * cacheGeneration {
			c.store(cacheKey{name: strconv.Itoa(i)}, true, size)
			if c.load(used) == nil {
				t.Fatalf("the entry in use is gone after %d others", i)
			}
		}
		if n := len(c.recent) + len(c.older); n > 2*cacheGeneration || n*size > 3*cacheGenerationSize {
			t.Errorf("the cache has %d entries of %d bytes", n, size)
		}
	}
}
