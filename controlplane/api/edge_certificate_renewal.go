package api

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/acme"
	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// RenewCertificates implements AdminService.RenewCertificates.
func (s *Server) RenewCertificates(ctx context.Context, req *ztv1.RenewCertificatesRequest) (*ztv1.RenewCertificatesResponse, error) {
	gateway, err := spec.ParseRef(req.Gateway, "")
	if err != nil {
		return nil, apierr.Errorf(codes.InvalidArgument, "gateway %q is not written as namespace/name", req.Gateway)
	}
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	if err := s.may(ctx, st, gateway.Namespace); err != nil {
		return nil, err
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	hosts, err := acmeHosts(v.Index, gateway, req.Hosts)
	if err != nil {
		return nil, err
	}
	resp, connected, newest := &ztv1.RenewCertificatesResponse{}, s.connectedIDs(st, gateway), uint64(1)
	snapshot := s.snapshot(st, v)
	for _, host := range hosts {
		c := snapshot.DescribeCertificate(credentials.Certificate{Gateway: gateway, Host: host}, []string{host}, connected != nil)
		resp.Certificates = append(resp.Certificates, c.GatewayCertificate)
		newest = max(newest, st.ACMECertificate(gateway.String(), host).GetVersion())
	}
	var entries []*logv1.Entry
	for r := range st.ACMECertificates(gateway.String()) {
		if _, current := slices.BinarySearch(hosts, r.Host); current {
			entries = append(entries, acme.RenewNow(r, s.cfg.Now()))
		} else if len(req.Hosts) == 0 && len(r.Chain) > 0 {
			c := snapshot.DescribeCertificate(credentials.Certificate{Gateway: gateway, Host: r.Host}, nil, true)
			resp.Discarded = append(resp.Discarded, &ztv1.GatewayCertificate{Gateway: c.Gateway, Name: c.Name, Source: c.Source, Serial: c.Serial, NotAfter: c.NotAfter})
			entries = append(entries, acme.Discard(r))
		}
	}
	if req.DryRun {
		ca, _ := v.Index.ACME(gateway)
		holder := credentials.ChallengeHolder(st.ACMEAccount(gateway.String(), ca.Directory).GetThumbprint())
		reports, _ := s.credentialReports(ctx)
		for i := range st.InstancesOf(gateway.String()) {
			if reports.holders[[2]string{holder, i.Id}].GetVersion() < newest {
				resp.Unconfirmed = append(resp.Unconfirmed, i.Id)
			}
		}
		return resp, nil
	}
	for _, e := range slices.DeleteFunc(entries, func(e *logv1.Entry) bool { return e == nil }) {
		if _, err := s.commitEdge(ctx, edgeActor{}, e); err != nil {
			return nil, err // the interceptor repeats the call if the record has changed
		}
	}
	return resp, nil
}

// acmeHosts returns the hosts of a gateway that have an ACME certificate, or those of them that a request names.
func acmeHosts(ix *policy.Index, gateway spec.Ref, named []string) (hosts []string, err error) {
	if !ix.IsGateway(gateway) {
		return nil, apierr.Errorf(codes.NotFound, "there is no EdgeGateway %s; run \"ztctl get edgegateways\" to list the gateways", gateway)
	}
	for _, c := range ix.Certificates(gateway) {
		if c.Credential == (spec.Ref{}) {
			hosts = append(hosts, c.Hosts[0])
		}
	}
	const hint = "\"ztctl status\" lists the certificates, and \"ztctl credential set\" replaces those that come from files"
	if len(hosts) == 0 {
		return nil, apierr.Errorf(codes.FailedPrecondition, "EdgeGateway %s has no ACME certificates; %s", gateway, hint)
	}
	var selected []string
	for _, host := range named {
		if host = strings.ToLower(host); !slices.Contains(hosts, host) {
			return nil, apierr.Errorf(codes.NotFound, "EdgeGateway %s has no ACME certificate for %q; %s", gateway, host, hint)
		}
		selected = append(selected, host)
	}
	if selected != nil {
		hosts = selected
	}
	return slices.Compact(slices.Sorted(slices.Values(hosts))), nil
}
