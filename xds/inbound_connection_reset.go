package xds

import (
	_ "embed"
	"errors"
	"fmt"
	"net/netip"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
)

// terminateScript resets connections on behalf of an agent that lacks CAP_NET_ADMIN. A process needs no capability
// to reset its own sockets, but Envoy's admin interface has no such command. The script therefore makes the system
// calls through LuaJIT's foreign function interface. It never runs on the path of any traffic.
//
// Carrying TCP in HTTP/2 CONNECT, whose pings would trigger the gate, is not an alternative. Envoy 1.40 resets such
// a stream when the application closes its side, which drops the data that a slow client has not read yet and
// breaks half-closed connections. The tunnel also doubles the CPU time of the TCP proxy.
//
//go:embed inbound_connection_reset.lua
var terminateScript string

// TerminateLine returns the line that identifies one of Envoy's connections in a request to
// BootstrapConfig.TerminateSocket. The request is a POST with one line for each connection to reset. The response
// repeats the lines of the connections that existed.
func TerminateLine(local, remote netip.AddrPort) string {
	return fmt.Sprintf("%x%04x %x%04x", local.Addr().As16(), local.Port(), remote.Addr().As16(), remote.Port())
}

// TerminateTo returns the body of a request to BootstrapConfig.TerminateSocket that resets all connections with the given remote
// ends. The response has a line for each connection.
func TerminateTo(remotes []netip.AddrPort) string {
	var lines strings.Builder
	for _, remote := range remotes {
		fmt.Fprintf(&lines, "* %x%04x\n", remote.Addr().As16(), remote.Port())
	}
	return lines.String()
}

// TerminateStalled returns the body of a request to BootstrapConfig.TerminateSocket that resets a share, between 0 and 1,
// of the connections that wait for a slow reader. The request rounds up, and selects those that have waited the longest.
// The response has a line for each.
func TerminateStalled(share float64) string { return fmt.Sprint("stalled ", share) }

// TerminateCrowded is like TerminateStalled, but resets a share of all accepted connections. It takes them from the peers that
// have the most, and starts with those that have carried the least data. Every peer can keep the given number.
func TerminateCrowded(share float64, keep uint64) string {
	return fmt.Sprint("crowded ", share, " ", keep)
}

// terminateListeners returns the listener that runs terminateScript, or nil if the socket path is empty. The
// listener is static, so it works with the servers of every release.
func (b *builder) terminateListeners(socket string) []*listenerv3.Listener {
	if socket == "" {
		return nil
	}
	return []*listenerv3.Listener{b.terminateListener("zt_terminate", socket)}
}

func (b *builder) terminateListener(name, socket string) *listenerv3.Listener {
	script := &luav3.Lua{DefaultSourceCode: &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{InlineString: terminateScript}}}
	l := newListener(name)
	l.Address = &corev3.Address{Address: &corev3.Address_Pipe{Pipe: &corev3.Pipe{Path: socket, Mode: 0o600}}}
	l.StatPrefix = name
	l.IgnoreGlobalConnLimit = true // a caller must not be able to keep its connections by opening more
	l.BypassOverloadManager = true
	l.FilterChains = []*listenerv3.FilterChain{b.httpChain(name, &hcmv3.HttpConnectionManager{
		StatPrefix: "zt.terminate", // the dot hides these connections from the agent's count of open calls
		HttpFilters: []*hcmv3.HttpFilter{
			b.httpFilter("envoy.filters.http.lua", script), b.httpFilter("envoy.filters.http.router", &routerv3.Router{}),
		},
		RouteSpecifier:        &hcmv3.HttpConnectionManager_RouteConfig{RouteConfig: &routev3.RouteConfiguration{Name: name}},
		InternalAddressConfig: noInternalAddresses(),
	})}
	return l
}

// DrainingResetListener is the name of the result of ResetListener.
const DrainingResetListener = "zt_terminate_draining"

// ResetListener returns a listener like the one for BootstrapConfig.TerminateSocket. Envoy cannot stop its inbound and
// outbound listeners without stopping that listener too, so a draining process needs a new one.
func ResetListener(socket string) (*Resource, error) {
	b := new(builder)
	r, err := newResource(DrainingResetListener, b.terminateListener(DrainingResetListener, socket))
	return r, errors.Join(append(b.errs, err)...)
}

// ReadShedConnection interprets an entry of the ConnectionLog. If the overload manager has reset an HTTP/1.1 request, it
// returns the TerminateLine of the connection that must be closed. Otherwise, it returns "".
func ReadShedConnection(p *accesslogdatav3.AccessLogCommon) string {
	fields := strings.Fields(p.GetCustomTags()[shedTag])
	if len(fields) != 3 || !strings.HasPrefix(fields[0], "HTTP/1") || fields[1] == "503" { // a rejected request has its response
		return ""
	}
	peer := p.GetDownstreamDirectRemoteAddress().GetSocketAddress()
	address, err1 := netip.ParseAddr(peer.GetAddress())
	local, err2 := netip.ParseAddrPort(fields[2])
	if err1 != nil || err2 != nil { // an internal listener
		return ""
	}
	return TerminateLine(local, netip.AddrPortFrom(address, uint16(peer.GetPortValue())))
}
