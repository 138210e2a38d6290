package app

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// MemberNames returns the shortest unique name for each server. A name is one of the following: the first
// label of the server's host name, the full host name or IP address, or a prefix of the server's ID.
func MemberNames(members []*ztv1.Member) []string {
	out := make([]string, len(members))
	for i, m := range members {
		for _, alias := range memberAliases(m) {
			if len(matchMembers(members, alias)) == 1 {
				out[i] = alias
				break
			}
		}
	}
	return out
}

// memberAliases returns the names that can identify a server, shortest first.
func memberAliases(m *ztv1.Member) []string {
	shortID := m.Id[:min(len(m.Id), 8)]
	host, _, err := net.SplitHostPort(m.AdminAddress)
	if err != nil || host == "" {
		return []string{shortID, m.Id}
	}
	aliases := []string{host, shortID, m.Id}
	if _, err := netip.ParseAddr(host); err != nil { // a host name, not an IP address
		label, _, _ := strings.Cut(host, ".")
		aliases = append([]string{label}, aliases...)
	}
	return aliases
}

// matchMembers returns the servers that match name, which can be an alias, an ID prefix or an address.
func matchMembers(members []*ztv1.Member, name string) (out []*ztv1.Member) {
	if name == "" {
		return nil
	}
	for _, m := range members {
		if slices.Contains(memberAliases(m), name) || len(name) >= 4 && strings.HasPrefix(m.Id, name) ||
			slices.Contains([]string{m.AdminAddress, m.NodeAddress, m.ClusterAddress}, name) {
			out = append(out, m)
		}
	}
	return out
}

// ResolveMember returns the ID of the server that the user named. If the user gave a full ID, ResolveMember
// returns it without querying the cluster, because the server may already have been removed.
func (a *App) ResolveMember(ctx context.Context, c *client.Client, name string) (string, error) {
	if len(name) == 32 && strings.Trim(name, "0123456789abcdef") == "" {
		return name, nil
	}
	resp, err := Call(ctx, a, c.ListMembers, &ztv1.ListMembersRequest{})
	if err != nil {
		return "", err
	}
	switch found := matchMembers(resp.Members, name); len(found) {
	case 1:
		a.ReplaceArg(name, found[0].Id)
		return found[0].Id, nil
	case 0:
		return "", cli.WithHint(fmt.Errorf("no cluster member matches %q", name), "the cluster's servers are %s", strings.Join(MemberNames(resp.Members), ", "))
	default:
		return "", cli.WithHint(fmt.Errorf("%q matches %d servers", name, len(found)), "specify one of these servers: %s", strings.Join(MemberNames(found), ", "))
	}
}

// MemberAction runs a membership change on one server and prints a confirmation. The member parameter is the
// server name that the user typed. The done parameter is the confirmation's format string, with one verb for
// the server name.
func (a *App) MemberAction(cmd *cobra.Command, member, done string, change func(ctx context.Context, c *client.Client, id string) error) error {
	return a.WithClient(func(c *client.Client) error {
		id, err := a.ResolveMember(cmd.Context(), c, member)
		if err != nil {
			return err
		}
		if err := change(cmd.Context(), c, id); err != nil {
			return err
		}
		a.Note(done, member)
		return nil
	})
}

// PrintMembers prints a table of the cluster's servers.
func (a *App) PrintMembers(members []*ztv1.Member) error {
	var rows [][]string
	names := MemberNames(members)
	for i, m := range members {
		lag, skew := "", ""
		if m.Lag != nil {
			lag = strconv.FormatUint(*m.Lag, 10)
		}
		if m.ClockSkew != nil {
			skew = m.ClockSkew.AsDuration().Round(time.Millisecond).String()
		}
		rows = append(rows, []string{
			m.Id, memberRole(m), YesNo(m.Reachable), NumberOrEmpty(m.Revision), lag, skew,
			m.AdminAddress, m.NodeAddress, m.ClusterAddress, m.Version, NumberOrEmpty(uint64(m.Format)), m.Zone, names[i],
		})
	}
	if err := a.PrintTable("SERVER ROLE REACHABLE REVISION LAG SKEW ADMIN NODE CLUSTER VERSION FORMAT ZONE NAME", rows); err != nil {
		return err
	}
	for _, m := range members {
		if m.DiskFull {
			fmt.Fprintln(a.Out, a.Paint(Red, fmt.Sprintf("\nthe disk of server %s is nearly full; changes are rejected while that server is the leader", m.Id)))
		}
		if m.Differs {
			fmt.Fprintln(a.Out, a.Paint(Red, fmt.Sprintf("\nthe state of server %s differs from the other servers' state, so at least one server is "+
				"serving incorrect data; see the log of server %[1]s for the diagnosis and next steps", m.Id)))
		}
	}
	return nil
}

func memberRole(m *ztv1.Member) string {
	switch {
	case m.Leader:
		return "leader"
	case m.Voter:
		return "voter"
	case m.Replica:
		return "replica"
	}
	return "joining"
}
