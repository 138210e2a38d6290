package locate

import (
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
)

// Advice returns lines that describe which servers cannot reach each other and how to fix that. It returns
// nil if the last search found no such problem.
func (l *Locator) Advice() (lines []string) {
	expected, hasLeader := l.expected(), l.cfg.HasLeader()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(expected)) {
		address := expected[id]
		o, tried := l.outcomes[address]
		switch {
		case hasLeader && !slices.Contains(l.unaware, id):
		case isUnknown(address):
			lines = append(lines, fmt.Sprintf("cannot reach server %s, because its address is unknown", id))
		case o.server == l.cfg.Self:
			lines = append(lines, fmt.Sprintf("cannot reach server %s, because this server now has its address, %s", id, address))
		case tried && o.server != id:
			lines = append(lines, fmt.Sprintf("cannot reach server %s at %v", id, o.problem(id, address)))
		}
	}
	if hasLeader {
		if len(lines) > 0 {
			lines = append(lines, fmt.Sprintf("These servers have not been in contact since this server's address changed, so they are not "+
				"removed automatically. If such a server has moved, restart it with \"--peer %s\". If it is gone for good, "+
				"remove it with \"ztctl members remove\".", l.cfg.Address))
		}
		return lines
	}
	if len(expected) == 0 && !slices.ContainsFunc(l.cfg.Remembered, l.responds) { // this server has not received the member list yet
		lines = l.failures("cannot reach the cluster at", l.cfg.Remembered)
	}
	if len(lines) > 0 {
		lines = append(lines, l.failures("cannot reach the configured peer", l.cfg.Configured)...)
		lines = append(lines, fmt.Sprintf("Start any server that is stopped. If the servers' addresses have changed, restart the other "+
			"servers with \"--peer %[1]s\" (\"peer: %[1]s\" in the settings file), or restart this server with --peer set to the new "+
			"cluster address of another server. Use \"ztd recover\" only if a majority of the voters is permanently lost.", l.cfg.Address))
	}
	return append(lines, l.complaintLines()...)
}

// responds reports whether another server responded to the last call to an address. The caller must hold l.mu.
func (l *Locator) responds(address string) bool {
	server := l.outcomes[address].server
	return server != "" && server != l.cfg.Self
}

// failures describes the addresses whose last call failed. The caller must hold l.mu.
func (l *Locator) failures(prefix string, addresses []string) (lines []string) {
	for _, address := range addresses {
		if err := l.outcomes[address].err; err != nil {
			lines = append(lines, fmt.Sprintf("%s %v", prefix, err))
		}
	}
	return lines
}

// complaintLines describes the running members that cannot reach this server. The caller must hold l.mu.
func (l *Locator) complaintLines() (lines []string) {
	for _, id := range slices.Sorted(maps.Keys(l.complaints)) {
		if why := l.complaints[id]; why != "" && l.responds(l.found[id].address) {
			lines = append(lines, fmt.Sprintf("server %s cannot reach this server at its advertised address %s", id, why))
		}
	}
	if len(lines) == 0 {
		return nil
	}
	return append(lines, "Open this server's cluster port to the other servers, or correct its --advertise setting and restart it. "+
		"No new join token is needed.")
}

const (
	// adviceDelay is the number of search intervals for which advice must persist before it is logged. The
	// delay keeps an ordinary election or restart out of the log.
	adviceDelay = 3
	// adviceRepeat is the number of search intervals after which the same advice is logged again.
	adviceRepeat = 300
)

// adviceLog limits how often advice is logged.
type adviceLog struct {
	age    int    // the number of consecutive intervals with advice
	logged string // the advice that was logged last
	wait   int    // the number of intervals until that advice is repeated
}

// report logs the advice if it is due. It must be called once per search interval.
func (a *adviceLog) report(log *slog.Logger, lines []string) {
	if len(lines) == 0 {
		*a = adviceLog{}
		return
	}
	a.age++
	a.wait--
	if text := strings.Join(lines, "\n"); a.age%adviceDelay == 0 && (text != a.logged || a.wait <= 0) {
		a.logged, a.wait = text, adviceRepeat
		log.Warn("servers cannot reach each other", "details", lines)
	}
}
