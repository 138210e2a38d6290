package state_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/protobuf/proto"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestGoldenEntries checks that the log of every release still produces the golden snapshot of the same name,
// byte for byte. Golden files are never rewritten.
func TestGoldenEntries(t *testing.T) {
	for name, c := range map[string]*cluster{
		"format-1": sampleCluster1(t), "format-2": sampleCluster2(t), "format-4": sampleCluster4(t), "format-4-suspended": sampleSuspended(t),
		"format-4-moves": sampleMoves(t), "format-4-intercepts": sampleIntercepts(t),
		"format-4-identity": sampleIdentity(t), "format-4-kubernetes": sampleKubernetes(t), "format-5": sampleCluster5(t),
		"format-5-routing": sampleRouting(t), "format-5-observability": sampleObservability(t), "format-5-credentials": sampleCredentials(t),
		"format-5-edge": sampleEdge(t), "format-5-reinstalled": sampleReinstalled(t), "format-6": sampleCluster6(t),
		"format-6-vault": sampleCredentialLimits(t), "format-6-holders": sampleProxyHolders(t),
		"format-6-client-certificates": sampleClientCertificate(t),
		"format-6-destinations":        sampleDestinations(t),
		"format-6-pods":                samplePodDefault(t),
		"format-6-urls":                sampleURLTests(t), "format-6-refresh": sampleRefreshClients(t),
		"format-6-exposure":    sampleExposure(t),
		"format-6-termination": sampleInstanceCA(t),
		"format-6-api-hosts":   sampleAPIHosts(t),
		"format-6-derived":     sampleDerived(t),
		"format-6-routes":      sampleRoutes(t),
		"format-6-identity":    sampleOAuth2ProxyHeaders(t),
		"format-6-ranges":      samplePortRanges(t),
		"format-6-issues":      sampleFirstIssue(t),
		"format-6-names":       sampleVerifiedName(t),
		"format-6-consent":     sampleConsent(t),
		"format-6-addresses":   sampleFurtherAddresses(t),
		"format-6-networks":    sampleNetworks(t),
		"format-6-former":      sampleFormerNetwork(t),
		"format-6-joining":     sampleJoining(t),
		"format-6-hostnames":   sampleInstanceNames(t),
		"format-6-subsets":     sampleSubsets(t),
		"format-6-pod-subsets": samplePodSubsets(t),
		"format-6-services":    sampleServiceAddresses(t),
		"format-7":             sampleCluster7(t),
		"format-7-continuous":  sampleContinuous(t),
		"format-7-challenge":   sampleChallenge(t),
		"format-7-limits":      sampleLimits(t),
		"format-7-credentials": sampleKeptValues(t),
		"format-7-standby":     sampleStandby(t),
		"format-7-away":        sampleAway(t),
	} {
		file := filepath.Join("testdata", name+".entries")
		if _, err := os.Stat(file); *update && errors.Is(err, os.ErrNotExist) {
			var b []byte
			for _, e := range c.log {
				e.Format = state.FormatOf(e)
				body, err := proto.MarshalOptions{Deterministic: true}.Marshal(e)
				if err != nil {
					t.Fatal(err)
				}
				b = append(binary.AppendUvarint(b, uint64(len(body))), body...)
			}
			if err := os.WriteFile(file, b, 0o644); err != nil {
				t.Fatal(err)
			}
		}
		b, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		s, newest := state.New(), uint32(0)
		for len(b) > 0 {
			size, n := binary.Uvarint(b)
			e := &logv1.Entry{}
			if err := proto.Unmarshal(b[n:n+int(size)], e); err != nil {
				t.Fatal(err)
			}
			b, newest = b[n+int(size):], max(newest, e.GetFormat())
			var r state.Result
			if s, r = state.Apply(s, s.Index()+1, e); r.Err != nil {
				t.Errorf("%s: entry %d: %v", file, s.Index(), r.Err)
			}
		}
		want, err := os.ReadFile(filepath.Join("testdata", name+".snapshot"))
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(snapshotOf(t, s), want) || formatOf(t, want) != newest {
			t.Errorf("%s does not lead to the state in %s.snapshot", file, name)
		}
	}
}
