package hostdns

import (
	"encoding/json"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/miekg/dns"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
)

// Files holds the text of the files that configure a machine's lookups.
type Files struct {
	Hosts    string `json:"hosts"`
	Resolv   string `json:"resolv"`
	NSSwitch string `json:"nsswitch"`
}

// ReadFiles returns the files in a directory such as /etc. An unreadable file counts as empty, as in the C libraries.
func ReadFiles(etc string) Files {
	read := func(name string) string {
		raw, _ := os.ReadFile(filepath.Join(etc, name))
		return string(raw)
	}
	return Files{Hosts: read("hosts"), Resolv: read("resolv.conf"), NSSwitch: read("nsswitch.conf")}
}

// podFiles is the stored result of PodFiles.
type podFiles struct {
	Files
	Address string `json:"address"` // a pod with a new address has a new sandbox, and therefore new files
}

// PodFiles returns the files as the pod's first sidecar found them, because the application's containers can edit them.
// Call it before those containers start.
func PodFiles(disk *datadir.Disk, etc, address string) Files {
	var kept podFiles
	if raw, err := os.ReadFile(disk.PodDNSFile()); err != nil || json.Unmarshal(raw, &kept) != nil || kept.Address != address {
		kept = podFiles{ReadFiles(etc), address}
		_ = disk.SaveJSON(disk.PodDNSFile(), kept) // the value can always be encoded
	}
	return kept.Files
}

// settings is the parsed form of Files.
type settings struct {
	*dns.ClientConfig
	network  string                  // of the first query to a server
	hosts    map[string][]netip.Addr // by canonical name
	dnsFirst bool                    // the hosts file is only a fallback
}

func (f Files) parse() *settings {
	s := &settings{network: "udp", hosts: map[string][]netip.Addr{}}
	s.ClientConfig, _ = dns.ClientConfigFromReader(strings.NewReader(f.Resolv)) // reading a string cannot fail
	s.Servers = slices.DeleteFunc(s.Servers, func(server string) bool { _, err := netip.ParseAddr(server); return err != nil })
	if len(s.Servers) == 0 {
		s.Servers = []string{"127.0.0.1"}
	}
	if name, _ := os.Hostname(); len(s.Search) == 0 && strings.Contains(name, ".") {
		s.Search = strings.SplitN(name, ".", 2)[1:]
	}
	s.Search = slices.DeleteFunc(s.Search, func(domain string) bool { return domain == "." })
	eachLine(f.Resolv, func(key string, values []string) {
		if key == "options" && slices.Contains(values, "use-vc") {
			s.network = "tcp"
		}
	})
	eachLine(f.Hosts, func(address string, names []string) {
		if a, err := netip.ParseAddr(address); err == nil {
			for _, name := range names {
				name = dns.CanonicalName(name)
				s.hosts[name] = append(s.hosts[name], a)
			}
		}
	})
	eachLine(f.NSSwitch, func(database string, sources []string) {
		if at := slices.Index(sources, "dns"); database == "hosts:" && at >= 0 {
			s.dnsFirst = !slices.Contains(sources[:at], "files")
		}
	})
	return s
}

// eachLine calls a function with the fields of each line, without comments.
func eachLine(text string, use func(first string, rest []string)) {
	for line := range strings.Lines(text) {
		line, _, _ = strings.Cut(line, "#")
		if fields := strings.Fields(line); len(fields) > 0 {
			use(fields[0], fields[1:])
		}
	}
}

// cachedSettings returns a function that calls read at most once in minRefresh, and parses only changed files.
func cachedSettings(read func() Files) func() *settings {
	var (
		mu      sync.Mutex
		files   Files
		parsed  *settings
		checked time.Time
	)
	return func() *settings {
		mu.Lock()
		defer mu.Unlock()
		if time.Since(checked) >= minRefresh {
			if current := read(); parsed == nil || current != files {
				files, parsed = current, current.parse()
			}
			checked = time.Now()
		}
		return parsed
	}
}
