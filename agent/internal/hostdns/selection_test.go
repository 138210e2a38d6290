package hostdns

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/xds"
)

func addresses(list string) (out []netip.Addr) {
	for text := range strings.FieldsSeq(list) {
		out = append(out, netip.MustParseAddr(text))
	}
	return out
}

func TestChoose(t *testing.T) {
	const forbidden = "127.0.0.1 169.254.169.254 ::1 fe80::1 64:ff9b::a9fe:a9fe 10.0.0.1 64:ff9b::a00:1 198.18.0.1"
	for what, tt := range map[string]struct {
		own, failure, servers, allowed string
		stale, hostsFile               bool
		want                           string
	}{
		"own result":                  {own: "192.0.2.1", servers: "192.0.2.9", want: "[192.0.2.1] dns"},
		"partly forbidden":            {own: forbidden + " 192.0.2.1", servers: "192.0.2.9", want: "[192.0.2.1] dns"},
		"forbidden":                   {own: forbidden, servers: "192.0.2.9", want: "[192.0.2.9] servers"},
		"forbidden everywhere":        {own: forbidden, want: "[] "},
		"Exception":                   {own: forbidden, allowed: "127.0.0.1/32 10.0.0.1/32", want: "[127.0.0.1 10.0.0.1] dns"},
		"Exception for virtual range": {own: "198.18.0.1", allowed: "0.0.0.0/0", want: "[] "},
		"hosts file":                  {own: "10.0.0.2", hostsFile: true, servers: "192.0.2.9", want: "[10.0.0.2] hosts-file"},
		"placeholder":                 {own: "192.0.2.1", hostsFile: true, servers: "10.0.0.9", want: "[10.0.0.9] servers"},
		"only a placeholder":          {own: "192.0.2.1", hostsFile: true, want: "[] "},
		"earlier placeholder":         {own: "192.0.2.1", hostsFile: true, failure: "timeout", want: "[] "},
		"placeholder and address":     {own: "10.0.0.2 192.0.2.1", hostsFile: true, want: "[10.0.0.2] hosts-file"},
		"pending":                     {servers: "192.0.2.9", want: "[192.0.2.9] servers"},
		"failure":                     {own: "192.0.2.1", failure: "timeout", servers: "192.0.2.9", want: "[192.0.2.9] servers"},
		"failure of a private name":   {own: "192.0.2.1", failure: "timeout", want: "[192.0.2.1] earlier-lookup"},
		"failure everywhere":          {own: "192.0.2.1", failure: "timeout", servers: "192.0.2.9", stale: true, want: "[192.0.2.1] earlier-lookup"},
		"failure without Exception":   {own: "127.0.0.1", failure: "timeout", want: "[] "},
	} {
		got := answer{Addresses: addresses(tt.own), Failure: tt.failure, HostsFile: tt.hostsFile}.choose(&xds.HostLookup{
			Servers: egressaddr.Parse([]string{"10.0.0.1/32"}), Virtual: netip.MustParsePrefix("198.18.0.0/16"),
			Allowed: egressaddr.Parse(strings.Fields(tt.allowed)), Addresses: addresses(tt.servers), Unresolved: tt.stale,
		}, nil)
		if fmt.Sprintf("%v %s", got.addresses, got.source) != tt.want || (got.problem == "") != (got.source == xds.SourceDNS || got.source == xds.SourceHostsFile) {
			t.Errorf("%s: got %+v, want %s, and a problem unless the source is the latest lookup", what, got, tt.want)
		}
	}
}
