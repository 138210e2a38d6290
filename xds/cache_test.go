package xds_test

import (
	"fmt"
	"path/filepath"
	"reflect"
	"sync"
	"testing"

	"github.com/rogpeppe/go-internal/txtar"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/xds"
)

// withoutCache is like xds.Build, but keeps the versions that a server uses for long lists.
func withoutCache(c *xds.Config, in xds.Instance) (*xds.Resources, error) {
	p, err := xds.Prepare(c, in.HostFeatures())
	if err != nil {
		return nil, err
	}
	return p.ForInstance(in)
}

// sameWithCache returns an error if building with the cache has another result than building without it.
func sameWithCache(cache *xds.Cache, c *xds.Config, in xds.Instance) error {
	want, wantErr := withoutCache(c, in)
	var got *xds.Resources
	p, err := cache.Prepare(c, in.HostFeatures())
	if err == nil {
		p.Intern(func(r *xds.Resource) *xds.Resource { return new(*r) })
		got, err = p.ForInstance(in)
	}
	if fmt.Sprint(err) != fmt.Sprint(wantErr) {
		return fmt.Errorf("got error %v, want %v", err, wantErr)
	}
	if err == nil {
		if diff := diffResources(want, got); diff != "" {
			return fmt.Errorf("the cache changes the resources:\n%s", diff)
		}
	}
	return nil
}

// TestCache checks that one cache that is used concurrently changes the resources of no golden configuration, with
// the instance's own host features, with all of them, and with none.
func TestCache(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txtar")
	if err != nil || len(files) == 0 {
		t.Fatalf("no golden files: %v", err)
	}
	cache := xds.NewCache(new(sync.Mutex))
	var all sync.WaitGroup
	defer all.Wait()
	for _, file := range files {
		ar, err := txtar.ParseFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if input(ar, "config.yaml") == nil {
			continue
		}
		var c xds.Config
		var in xds.Instance
		decode(t, input(ar, "config.yaml"), &c)
		decode(t, input(ar, "instance.yaml"), &in)
		for _, features := range []xds.Features{in.Features, allFeatures(), {}} {
			in := in
			in.Features = features
			for range 2 {
				all.Go(func() {
					if err := sameWithCache(cache, &c, in); err != nil {
						t.Errorf("%s, %+v: %v", file, features, err)
					}
				})
			}
		}
	}
}

func allFeatures() (f xds.Features) {
	v := reflect.ValueOf(&f).Elem()
	for i := range v.NumField() {
		if v.Field(i).Kind() == reflect.Bool {
			v.Field(i).SetBool(true)
		}
	}
	return f
}

// TestCacheWithAnyConfig checks that the entries for one configuration never change the resources of another.
func TestCacheWithAnyConfig(t *testing.T) {
	cache := xds.NewCache(new(sync.Mutex))
	rapidtest.Check(t, func(t *rapid.T) {
		if err := sameWithCache(cache, anyConfig(t), instance); err != nil {
			t.Fatal(err)
		}
	})
}
