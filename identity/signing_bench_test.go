package identity_test

import (
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/stats"
)

// BenchmarkIssue measures the CPU time to issue a workload certificate, from request to chain, with the
// issuance journal on disk. For comparison, it also measures the time that crypto/x509 alone needs to check
// the same request and sign the same template.
func BenchmarkIssue(b *testing.B) {
	c := newCluster(b, trustDomain)
	c.now = time.Now()
	journal, err := identity.OpenJournal(filepath.Join(b.TempDir(), "issuance.log"))
	if err != nil {
		b.Fatal(err)
	}
	defer journal.Close()
	intermediate := c.authority(b, serverA).Intermediate()
	authority, err := identity.NewAuthority(c.root.Certificate(), intermediate, serverA, identity.Signing{Now: time.Now, Log: journal.Append})
	if err != nil {
		b.Fatal(err)
	}
	csr, err := identity.NewCSR(newKey(b))
	if err != nil {
		b.Fatal(err)
	}
	issue := func() (*x509.Certificate, error) {
		pub, err := identity.CheckCSR(csr)
		if err != nil {
			return nil, err
		}
		chain, err := authority.IssueInstance(pub, web, "", 2*time.Hour)
		if err != nil {
			return nil, err
		}
		return chain[0], nil
	}
	issued, err := issue()
	if err != nil {
		b.Fatal(err)
	}
	bare := func() error {
		req, err := x509.ParseCertificateRequest(csr)
		if err != nil {
			return err
		}
		if err := req.CheckSignature(); err != nil {
			return err
		}
		_, err = x509.CreateCertificate(rand.Reader, &x509.Certificate{
			SerialNumber: new(big.Int).Set(issued.SerialNumber), NotBefore: issued.NotBefore, NotAfter: issued.NotAfter,
			URIs: issued.URIs, KeyUsage: issued.KeyUsage, ExtKeyUsage: issued.ExtKeyUsage, BasicConstraintsValid: true,
		}, intermediate.Leaf(), req.PublicKey, intermediate.Key)
		return err
	}
	var ours, theirs []time.Duration
	for b.Loop() { // alternate, so that machine load affects both equally
		theirs = append(theirs, cpuOfEach(b, bare))
		ours = append(ours, cpuOfEach(b, func() error { _, err := issue(); return err }))
	}
	perCore := func(d []time.Duration) float64 { return float64(time.Second) / float64(stats.Median(d)) }
	ratio := perCore(ours) / perCore(theirs)
	verdict := "met"
	if ratio < 0.8 {
		verdict = "short"
	}
	b.ReportMetric(perCore(ours), "certificates/core-s")
	b.ReportMetric(perCore(theirs), "bare/core-s")
	fmt.Printf("figure identity-issue %.2f x goal >= 0.8 %s\n", ratio, verdict)
}

// cpuOfEach returns the average CPU time per call with 64 concurrent callers.
func cpuOfEach(b *testing.B, call func() error) time.Duration {
	b.Helper()
	const callers, each = 64, 8
	errs := make([]error, callers)
	var all sync.WaitGroup
	began := cpuTime(b)
	for i := range errs {
		all.Go(func() {
			for range each {
				errs[i] = errors.Join(errs[i], call())
			}
		})
	}
	all.Wait()
	took := cpuTime(b) - began
	if err := errors.Join(errs...); err != nil {
		b.Fatal(err)
	}
	return took / (callers * each)
}

// cpuTime returns the CPU time of this process.
func cpuTime(b *testing.B) time.Duration {
	b.Helper()
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
