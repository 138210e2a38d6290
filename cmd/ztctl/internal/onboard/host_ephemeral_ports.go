package onboard

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// ephemeralPorts returns a function that reports whether the kernel can assign a port to a program that asks for any
// port. It reads the settings of the caller's network namespace, which also apply to IPv6, from the proc file system in dir.
func ephemeralPorts(dir string) func(port uint16) bool {
	setting := func(name string) string {
		text, _ := os.ReadFile(filepath.Join(dir, "sys/net/ipv4", name))
		return strings.TrimSpace(string(text))
	}
	var low, high uint16
	if _, err := fmt.Sscan(setting("ip_local_port_range"), &low, &high); err != nil {
		low, high = 32768, 60999 // the kernel's default
	}
	reserved := strings.Split(setting("ip_local_reserved_ports"), ",")
	return func(port uint16) bool {
		return low <= port && port <= high && !slices.ContainsFunc(reserved, func(entry string) bool {
			firstText, lastText, isRange := strings.Cut(entry, "-")
			if !isRange {
				lastText = firstText
			}
			first, _ := strconv.Atoi(firstText)
			last, _ := strconv.Atoi(lastText)
			return first <= int(port) && int(port) <= last
		})
	}
}

// looksFixed reports whether the program probably chose an ephemeral port itself. The kernel does not reveal who chose a
// port, and on a host with the common range 1024 to 65535, nearly every application's port is ephemeral.
func (l Listener) looksFixed() bool {
	const usualLimit, mysqlX, grpcDefault = 10000, 33060, 50051
	n := uint32(l.Address.Port())
	return l.InArguments || n < usualLimit || n == mysqlX || n == grpcDefault || standardPorts[n] != ""
}

// declaresEphemeral warns about a port that the kernel may have chosen, and reports whether to declare the port anyway.
//
// Declaring a port that the kernel chose would protect it only until the program restarts. The Workload would then
// redirect the old number, which any other program can get, and would gain another port with each run.
func (g *generator) declaresEphemeral(a *application, p *port) bool {
	l := p.ephemeral
	fix := "set a fixed port outside net.ipv4.ip_local_port_range in the program's configuration"
	if l.Process == "java" { // remote JMX opens two ephemeral ports, and older JVMs ignore local.port
		fix = "for JMX, set the JVM's properties com.sun.management.jmxremote.rmi.port and com.sun.management.jmxremote.local.port to fixed ports " +
			"outside net.ipv4.ip_local_port_range, or else set the port in the program's configuration"
	}
	if l.looksFixed() {
		g.notes.add(Warning, fmt.Sprintf("if it does not change, add %d to net.ipv4.ip_local_reserved_ports; otherwise, %s", p.number, fix),
			"declared port %d of %s although it is in the host's ephemeral range, so it may change when the program restarts", p.number, l.program())
		return true
	}
	g.notes.add(Warning, fmt.Sprintf("%s, restart the program, and run this command again; if the port is already fixed, add %d to net.ipv4.ip_local_reserved_ports, or add %s",
		fix, p.number, a.setting(p, p.protocol)),
		"left port %d of %s outside the mesh, so it stays unprotected, because it is in the host's ephemeral range and probably changes when the program restarts", p.number, l.program())
	return false
}
