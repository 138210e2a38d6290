package settings

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"
)

func (s *Settings) variable(key string) string {
	return s.src.Prefix + strings.ToUpper(strings.ReplaceAll(key, "-", "_"))
}

// serviceLink matches the environment variables that Kubernetes adds to every pod for each Service. If a
// Service is named after the program, these variables start with the same prefix as the program's settings.
// They are ignored so that they are not reported as unknown settings.
var serviceLink = regexp.MustCompile(`_(SERVICE_HOST|SERVICE_PORT(_[A-Z0-9_]+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)$`)

// The variables method returns the settings that come from environment variables, indexed by setting key. It
// records an error for each misspelled variable.
func (s *Settings) variables(all *pflag.FlagSet) map[string]any {
	keys := map[string]string{s.variable("config"): "config"}
	all.VisitAll(func(f *pflag.Flag) { keys[s.variable(f.Name)] = f.Name })
	set := map[string]any{}
	for _, e := range s.src.Environ {
		name, value, _ := strings.Cut(e, "=")
		key, known := keys[name]
		switch text := strings.TrimSpace(value); {
		case known && text != "":
			set[key] = rawValue{name, text}
		case !known && strings.HasPrefix(name, s.src.Prefix) && !serviceLink.MatchString(name):
			s.unknown("unknown variable", name, slices.Sorted(maps.Keys(keys)))
		}
	}
	return set
}
