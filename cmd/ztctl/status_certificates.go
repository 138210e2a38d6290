package main

import (
	"fmt"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// printCertificates prints the public certificates of gateways. Their problems are among the status warnings.
func (a *app) printCertificates(certificates []*ztv1.GatewayCertificate) error {
	if len(certificates) == 0 {
		return nil
	}
	when := func(t *timestamppb.Timestamp, unset, passed string) string {
		switch {
		case t == nil:
			return unset
		case t.AsTime().Before(a.now()):
			return passed
		}
		return "in " + a.timeLeft(t)
	}
	var rows [][]string
	for _, c := range certificates {
		rows = append(rows, []string{
			c.Gateway, c.Name, c.Source, when(c.NotAfter, "missing", "expired"), when(c.RenewAt, "", "due"), phrase.List(c.Hosts, 3),
		})
	}
	fmt.Fprintln(a.out)
	return a.printTable("GATEWAY CERTIFICATE SOURCE EXPIRES RENEWAL HOSTS", rows)
}
