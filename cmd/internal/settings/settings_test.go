package settings

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/spf13/pflag"
)

type values struct {
	Name   string
	Wait   time.Duration
	Count  uint32
	Signed int
	Hosts  []string
	On     bool
}

func keys(v *values) *pflag.FlagSet {
	f := pflag.NewFlagSet("", pflag.ContinueOnError)
	f.StringVar(&v.Name, "name", "", "")
	f.DurationVar(&v.Wait, "wait", time.Second, "")
	f.Uint32Var(&v.Count, "count", 1, "")
	f.IntVar(&v.Signed, "signed", 0, "")
	f.StringSliceVar(&v.Hosts, "host", nil, "")
	f.BoolVar(&v.On, "on", false, "")
	return f
}

// load reads the settings for a command that has the flags --config, --name and --host.
func load(t *testing.T, file string, environ, args []string) (values, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "c.yaml")
	if err := os.WriteFile(path, []byte(file), 0o600); err != nil {
		t.Fatal(err)
	}
	own := pflag.NewFlagSet("", pflag.ContinueOnError)
	own.String("config", path, "")
	all := keys(&values{})
	own.AddFlag(all.Lookup("name"))
	own.AddFlag(all.Lookup("host"))
	if err := own.Parse(args); err != nil {
		t.Fatal(err)
	}
	var v values
	s := Load(keys(&v), own, Source{Prefix: "ZTX_", Environ: environ, Help: "ztx --help"})
	s.Require(v.Wait >= time.Millisecond, "wait", "%s is below 1ms", v.Wait)
	if s.Err() != nil {
		return v, s.Err()
	}
	return v, nil
}

func TestLoad(t *testing.T) {
	defaults := values{Wait: time.Second, Count: 1}
	with := func(set func(*values)) values { v := defaults; set(&v); return v }
	for name, test := range map[string]struct {
		file          string
		environ, args []string
		want          values
	}{
		"nothing":                     {want: defaults},
		"days in the file":            {file: "wait: 1d12h\n", want: with(func(v *values) { v.Wait = 36 * time.Hour })},
		"days in a variable":          {environ: []string{"ZTX_WAIT=1w0.5d"}, want: with(func(v *values) { v.Wait = 180 * time.Hour })},
		"only a comment":              {file: "# name: a\n", want: defaults},
		"file":                        {file: "Name: 010\nwait: 2m\ncount: 7\nsigned: -1\non: true\n", want: values{Name: "010", Wait: 2 * time.Minute, Count: 7, Signed: -1, On: true}},
		"quotes":                      {file: "count: '7'\non: \"true\"\n", want: with(func(v *values) { v.Count, v.On = 7, true })},
		"anchor":                      {file: "name: &a x\nhost: [*a]\n", want: with(func(v *values) { v.Name, v.Hosts = "x", []string{"x"} })},
		"words that YAML 1.1 changed": {file: "name: no\n", want: with(func(v *values) { v.Name = "no" })},
		"list":                        {file: "host: [a:1, 'b:2']\n", want: with(func(v *values) { v.Hosts = []string{"a:1", "b:2"} })},
		"list with commas":            {file: "host: a:1, b:2,\n", want: with(func(v *values) { v.Hosts = []string{"a:1", "b:2"} })},
		"environment":                 {file: "name: a\nhost: a\n", environ: []string{"ZTX_NAME=b\r", "ZTX_HOST=b, c", "ZTX_WAIT=", "OTHER=1"}, want: with(func(v *values) { v.Name, v.Hosts = "b", []string{"b", "c"} })},
		"flags":                       {file: "name: a\n", environ: []string{"ZTX_NAME=b"}, args: []string{"--name=c", "--host=d,e", "--host=f"}, want: with(func(v *values) { v.Name, v.Hosts = "c", []string{"d", "e", "f"} })},
		"keys without a value":        {file: "name:\nwait: ~\nhost:\non: ''\ncount: ''\n---\n", want: defaults},
		"numbers of Helm":             {file: "count: 1e+06\nsigned: -7.0\n", want: with(func(v *values) { v.Count, v.Signed = 1000000, -7 })},
		"hexadecimal":                 {file: "count: 0x10\n", want: with(func(v *values) { v.Count = 16 })},
		"Kubernetes service":          {environ: []string{"ZTX_SERVICE_HOST=1", "ZTX_PORT=1", "ZTX_PORT_7400_TCP=1", "ZTX_0_SERVICE_PORT_ADMIN=1"}, want: defaults},
	} {
		t.Run(name, func(t *testing.T) {
			got, err := load(t, test.file, test.environ, test.args)
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(test.want, got); diff != "" {
				t.Errorf("values (-want +got):\n%s", diff)
			}
		})
	}
}

func TestLoadRefuses(t *testing.T) {
	for name, test := range map[string]struct {
		file    string
		environ []string
		want    string
	}{
		"a time without unit":     {file: "\nwait: 30\n", want: `c.yaml:2: wait: "30" is not a duration with a unit`},
		"too many days":           {environ: []string{"ZTX_WAIT=999999d"}, want: `"999999d" is not a duration with a unit`},
		"malformed days":          {environ: []string{"ZTX_WAIT=1.5.5d"}, want: `"1.5.5d" is not a duration with a unit`},
		"its variable":            {environ: []string{"ZTX_WAIT=30"}, want: `configuration: ZTX_WAIT: "30" is not a duration with a unit`},
		"a value out of range":    {file: "wait: 30ns\n", want: "c.yaml:1: wait: 30ns is below 1ms"},
		"octal":                   {file: "count: 010\n", want: `count: "010" has a leading 0`},
		"octal, negative":         {file: "signed: -010\n", want: `signed: "-010" has a leading 0`},
		"a fraction":              {file: "count: 7.5\n", want: `"7.5" must be a non-negative integer`},
		"negative":                {file: "count: -7\n", want: `"-7" must be a non-negative integer`},
		"too large":               {file: "count: 4294967296\n", want: `"4294967296" is too large`},
		"no boolean":              {file: "on: yes\n", want: `"yes" must be true or false`},
		"null in a list":          {file: "host: [a, ~]\n", want: "c.yaml:1: host: a list item has no value"},
		"a key twice":             {file: "name: a\nNAME: b\n", want: "c.yaml:2: name is already set at"},
		"a misspelt key":          {file: "nmae: a\n", want: "c.yaml:1: unknown key nmae: did you mean name?"},
		"an unknown key":          {file: "colour: a\n", want: "unknown key colour: see ztx --help"},
		"a misspelt variable":     {environ: []string{"ZTX_NMAE=a"}, want: "unknown variable ZTX_NMAE: did you mean ZTX_NAME?"},
		"a list for a value":      {file: "name: [a]\n", want: "name: must be a single value, not a list"},
		"keys for a value":        {file: "host:\n- a: 1\n", want: "host: a list item must be a value, not a mapping"},
		"another format":          {file: "name=a\n", want: "c.yaml: the file must contain one setting per line"},
		"a second document":       {file: "name: a\n---\nname: b\n", want: "only one YAML document"},
		"tabs":                    {file: "\tname: a\n", want: "not tabs"},
		"UTF-16 without its mark": {file: "n\x00:\x00", want: "save it as UTF-8"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := load(t, test.file, test.environ, nil)
			if err == nil || !strings.Contains(err.Error(), test.want) {
				t.Errorf("error %v, want %q", err, test.want)
			}
		})
	}
}
