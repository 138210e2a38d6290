package controlplane

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/records"
	"github.com/ztmesh/ztmesh/controlplane/upstream"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/net/reach"
)

// Problem describes one invalid field of a Config.
type Problem struct {
	Setting string // the ztd setting that corresponds to the field, such as admin-listen
	Err     error
}

// Validate returns all configuration problems, joined into one error.
func (c Config) Validate() error {
	var errs []error
	for _, p := range c.Problems() {
		errs = append(errs, fmt.Errorf("%s: %w", p.Setting, p.Err))
	}
	return errors.Join(errs...)
}

// Problems returns all configuration problems. It does not read any files.
func (c Config) Problems() []Problem {
	var found []Problem
	wrong := func(setting, format string, args ...any) {
		found = append(found, Problem{setting, fmt.Errorf(format, args...)})
	}
	if c.DataDir == "" {
		wrong("data-dir", "is missing")
	}
	if c.KEK != "" {
		if _, err := atrest.ParseKeySource(c.KEK); err != nil {
			wrong("kek", "%w", err)
		}
	}
	if _, err := c.vaultClient(); err != nil {
		wrong("vault", "%w", err)
	}
	if _, err := upstream.Parse(c.UpstreamCA); err != nil {
		wrong("upstream-ca", "%w", err)
	}
	c.checkPorts(wrong)
	c.TrafficMetrics.check(wrong)
	c.Kubernetes.check(c.Advertise, wrong)
	if (c.PublicCertificate == "") != (c.PublicKey == "") {
		wrong("public-certificate", "public-certificate and public-key must be set together")
	}
	if host := c.Advertise; host != "" && !isHost(host) {
		wrong("advertise", "%q is not an IP address or a host name; omit the port, because each listener advertises its own port", host)
	}
	for _, peer := range c.Peers {
		if err := reach.Cluster.Check(peer); err != nil {
			wrong("peer", "%w", err)
		}
	}
	if !identity.IsZone(c.Zone) {
		wrong("zone", "%q is not a DNS label", c.Zone)
	}
	if c.SPIRESocket != "" && !filepath.IsAbs(c.SPIRESocket) {
		wrong("spire-socket", "%q is not an absolute path", c.SPIRESocket)
	}
	if err := c.Timing.Validate(); err != nil {
		wrong("election-timeout", "%w", err)
	}
	if n := c.Decisions.MaxBytes; n != 0 && n < records.MinBytes {
		wrong("decisions-size", "%d bytes is less than the minimum of 1 MiB", n)
	}
	if age := c.Decisions.MaxAge; age != 0 && age < time.Minute {
		wrong("decisions-age", "%s is below the minimum of 1m", age)
	}
	if c.Logger == nil || c.Now == nil {
		wrong("logger", "logger or clock is missing")
	}
	return found
}

// checkPorts reports invalid listen addresses and port conflicts.
func (c Config) checkPorts(wrong func(setting, format string, args ...any)) {
	type port struct {
		setting string
		address *net.TCPAddr
	}
	var ports []port
	for _, p := range []struct {
		setting, address string
		local, optional  bool
	}{
		{"admin-listen", c.AdminListen, false, false},
		{"node-listen", c.NodeListen, false, false},
		{"cluster-listen", c.ClusterListen, false, false},
		{"local-listen", c.LocalListen, true, false},
		{"public-listen", c.PublicListen, false, true},
		{"metrics-listen", c.MetricsListen, false, true},
		{"traffic-metrics-listen", c.TrafficMetrics.Listen, false, true},
		{"webhook-listen", c.Kubernetes.WebhookListen, false, true},
	} {
		if p.optional && p.address == "" {
			continue
		}
		a, err := net.ResolveTCPAddr("tcp", p.address)
		if p.address == "" { // package net would treat an empty address as any port on all interfaces
			err = errors.New("the address is empty")
		}
		if err != nil {
			wrong(p.setting, "%q is not a valid listen address, such as 10.0.0.1:7400 or :7400: %w", p.address, err)
			continue
		}
		if host, _, err := net.SplitHostPort(p.address); err == nil && p.local && !isLoopback(host) {
			wrong(p.setting, "%q must be a loopback address, because this port has no authentication", p.address)
		}
		for _, t := range ports {
			if a.Port != 0 && a.Port == t.address.Port && overlap(a.IP, t.address.IP) {
				wrong(p.setting, "%q is already used by %s; choose another port", p.address, t.setting)
			}
		}
		ports = append(ports, port{p.setting, a})
	}
}

// overlap reports whether listeners on two IP addresses would conflict if they used the same port. A nil or
// unspecified address covers all addresses.
func overlap(a, b net.IP) bool {
	all := func(ip net.IP) bool { return ip == nil || ip.IsUnspecified() }
	return all(a) || all(b) || a.Equal(b)
}

func isLoopback(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && ip.IsLoopback()
}

// isHost reports whether net.JoinHostPort accepts s as a host.
func isHost(s string) bool {
	if _, err := netip.ParseAddr(s); err == nil {
		return true
	}
	return !strings.ContainsAny(s, ":/[]@, \t")
}
