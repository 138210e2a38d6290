package egressaddr_test

import (
	"net/netip"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
)

// addressIn draws an address in a range, or just outside it.
func addressIn(t *rapid.T, p netip.Prefix) netip.Addr {
	bytes := p.Addr().AsSlice()
	for _, bit := range rapid.SliceOfN(rapid.IntRange(max(p.Bits()-1, 0), p.Addr().BitLen()-1), 0, 6).Draw(t, "bits") {
		bytes[bit/8] ^= 0x80 >> (bit % 8)
	}
	a, _ := netip.AddrFromSlice(bytes)
	return a
}

// TestReservedRanges checks that proxies, which get ranges, forbid the same addresses as the servers.
func TestReservedRanges(t *testing.T) {
	ranges, stricter := egressaddr.ReservedRanges(), egressaddr.Parse([]string{"2001::/32", "::ffff:0:0/96"})
	for _, s := range []string{"169.254.169.254", "::ffff:169.254.169.254", "64:ff9b::a9fe:a9fe", "2002:7f00:1::", "fd00:ec2::254", "::", "::1"} {
		if !egressaddr.Contains(ranges, netip.MustParseAddr(s)) {
			t.Errorf("no range contains %s", s)
		}
	}
	rapidtest.Check(t, func(t *rapid.T) {
		a := addressIn(t, rapid.SampledFrom(ranges).Draw(t, "range"))
		if got, want := egressaddr.Contains(ranges, a), egressaddr.Reserved(a) || egressaddr.Contains(stricter, a); got != want {
			t.Fatalf("the ranges contain %s: %t, want %t", a, got, want)
		}
	})
}

func TestSubtract(t *testing.T) {
	all := egressaddr.Parse([]string{"0.0.0.0/0", "10.0.0.0/8", "10.1.0.0/16", "10.1.2.3/32", "10.128.0.0/9", "::/0", "fd00::/8", "fd00::1/128"})
	rapidtest.Check(t, func(t *rapid.T) {
		from, remove := rapid.SliceOf(rapid.SampledFrom(all)).Draw(t, "from"), rapid.SliceOf(rapid.SampledFrom(all)).Draw(t, "remove")
		a := addressIn(t, rapid.SampledFrom(all).Draw(t, "range"))
		if got, want := egressaddr.Contains(egressaddr.Subtract(from, remove), a), egressaddr.Contains(from, a) && !egressaddr.Contains(remove, a); got != want {
			t.Fatalf("the result contains %s: %t, want %t", a, got, want)
		}
	})
}

func TestBypasses(t *testing.T) {
	for host, want := range map[string]bool{
		"corp.example": true, "A.b.Corp.example.": true, "*.corp.example": true, "10.1.2.3": true,
		"evilcorp.example": false, "corp.example.evil.example": false, "*.example": false, "11.0.0.1": false, "": false,
	} {
		if got := egressaddr.Bypasses([]string{"10.0.0.0/8", "corp.example"}, host); got != want {
			t.Errorf("Bypasses(%q) = %t, want %t", host, got, want)
		}
	}
}
