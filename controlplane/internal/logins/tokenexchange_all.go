package logins

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// This file issues the tokens that ztctl keeps for an outage of all servers. They equal the tokens of single exchanges, so
// they end with their login, and each tunnel is still authorized when it opens.

const (
	// maxFetchedServices limits the tokens in one response.
	maxFetchedServices = 100
	// These limits on the instances of one service and of all services keep the response below the 4 MiB that clients read.
	maxInstancesPerService = 1000
	maxFetchedInstances    = 5000
)

// exchangeAll returns the tokens for the services to which a user may open a tunnel now. It needs no session, because ztctl
// calls it directly after the login, when the CLI token has all values that tunnels need.
func (m *Manager) exchangeAll(v *visit, cli *Token) *edgev1.ExchangeTokenResponse {
	if problem := m.checkBlocks(v, cli); problem != nil {
		return &edgev1.ExchangeTokenResponse{Problem: problem}
	}
	if !v.chargeList(cli.UserKey) {
		return &edgev1.ExchangeTokenResponse{Problem: m.busy()}
	}
	s, err := m.signer(v)
	if err != nil {
		return &edgev1.ExchangeTokenResponse{Problem: m.broken(v.name, err)}
	}
	allowed, all, room := v.allowedExchanges(cli), &edgev1.TunnelTokens{}, maxFetchedInstances
	for _, x := range allowed[:min(len(allowed), maxFetchedServices)] {
		_, signed, err := s.issue(v.gateway, x.token, cli.Claims)
		if errors.Is(err, errTooLarge) { // a tunnel to this service reports the cause
			continue
		} else if err != nil {
			return &edgev1.ExchangeTokenResponse{Problem: m.broken(v.name, err)}
		}
		token := &edgev1.TunnelToken{Host: x.token.Host, Token: signed}
		for _, d := range x.tunnels {
			token.Ports = append(token.Ports, &edgev1.TunnelPort{Name: d.Port, Number: d.PortNumber})
		}
		if !v.isExternal(x) {
			admitting, _ := v.admittingWorkloads(x)
			token.Instances = &edgev1.InstanceList{}
			// A partial list could hide that a name is ambiguous.
			if instances := v.instancesOf(admitting); len(instances) <= min(room, maxInstancesPerService) {
				token.Instances.Instances, room = instances, room-len(instances)
			}
		}
		all.Services = append(all.Services, token)
	}
	all.Omitted = uint32(len(allowed) - len(all.Services))
	return &edgev1.ExchangeTokenResponse{User: cli.user(), Tunnels: all}
}

// allowedExchanges returns an exchange for each service to which a user may open a tunnel, with only the allowed tunnels.
// The namespaces take turns, so that the services of one namespace cannot crowd out those of the others.
func (v *visit) allowedExchanges(cli *Token) (allowed []*exchange) {
	byHost := map[string]*exchange{}
	for _, d := range v.tunnels {
		x := byHost[d.Host]
		if x == nil {
			x = v.newExchange(cli, d.Host)
		}
		if !v.allowsTunnel(&x.token, d) {
			continue
		}
		if x.tunnels = append(x.tunnels, d); len(x.tunnels) == 1 {
			byHost[d.Host], allowed = x, append(allowed, x)
		}
	}
	slices.SortFunc(allowed, func(a, b *exchange) int { return strings.Compare(a.token.Host, b.token.Host) })
	turns, counts := map[*exchange]int{}, map[string]int{}
	for _, x := range allowed {
		namespace, _, _ := strings.Cut(x.tunnels[0].Service, "/")
		turns[x] = counts[namespace]
		counts[namespace]++
	}
	slices.SortStableFunc(allowed, func(a, b *exchange) int { return cmp.Compare(turns[a], turns[b]) })
	return allowed
}
