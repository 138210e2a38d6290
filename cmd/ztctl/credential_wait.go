package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// awaitHolders waits until the proxies have a committed change to a value, and prints the result. As for a revision,
// disconnected instances must confirm the change too, unless beforeProxies says that none of them has run yet.
func (a *app) awaitHolders(ctx context.Context, c *client.Client, w waitOptions, committed *ztv1.CredentialStatus, beforeProxies bool) error {
	done := "the value of " + committed.GetCredential() + " is erased"
	if committed.GetVersion() > 0 {
		done = fmt.Sprintf("version %d of %s is stored", committed.Version, committed.Credential)
	}
	if w.skip || committed.GetType() == spec.CredentialLoginClient { // only the servers use a client secret
		return a.printValueChange(committed, "%s", done)
	}
	awaited := func(s *ztv1.CredentialStatus) []*ztv1.CredentialHolder {
		if beforeProxies {
			return lagging(s)
		}
		return append(lagging(s), disconnected(s)...)
	}
	last, unreachable, err := a.pollHolders(ctx, c, w.timeout, committed, awaited)
	a.noteUnreachableHolders(unreachable)
	if last != nil && len(awaited(last)) == 0 && (last.Version == 0) == (committed.Version == 0) {
		for _, line := range holderProblems(disconnected(last)) {
			a.note("%s; it will receive the value when it connects", line)
		}
		if len(last.Holders) == 0 {
			return a.printValueChange(last, "%s; no connected proxy needs it", done)
		}
		return a.printValueChange(last, "%s, and confirmed by %s", done, phrase.Count(len(last.Holders), "proxy", "proxies"))
	}
	if perr := a.printValueChange(cmp.Or(last, committed), "%s", done); perr != nil {
		return perr
	}
	hint := "run \"ztctl credential list %s\" to check the proxies"
	switch {
	case ctx.Err() != nil:
		err = fmt.Errorf("interrupted while waiting for the proxies; %s", done)
	case last == nil:
		err = fmt.Errorf("%s, but no server reported which proxies have the change: %w", done, a.explain(err))
	case (last.Version == 0) != (committed.Version == 0):
		err = fmt.Errorf("another change to the value of %s has followed this one", committed.Credential)
	default:
		late, all := awaited(last), len(last.Holders)+len(last.Disconnected)
		if len(last.Disconnected) > 0 {
			hint = "a disconnected proxy may use the previous value until it reconnects; use \"ztctl deregister\" to remove " +
				"an instance that is permanently gone; " + hint
		}
		err = fmt.Errorf("%d of %s did not confirm the change\n%s", len(late), phrase.Count(all, "proxy", "proxies"), strings.Join(holderProblems(withReasons(late)), "\n"))
	}
	return &codedError{exitUnconfirmed, withHint(err, hint, committed.Credential)}
}

// pollHolders reads a Credential's status until no holder is awaited or the timeout expires. It returns the last status,
// which is nil if there was none, the servers that were unreachable, and the last error.
func (a *app) pollHolders(ctx context.Context, c *client.Client, timeout time.Duration, committed *ztv1.CredentialStatus,
	awaited func(*ztv1.CredentialStatus) []*ztv1.CredentialHolder,
) (last *ztv1.CredentialStatus, unreachable []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	namespace, name, _ := strings.Cut(committed.GetCredential(), "/")
	explain := time.After(nackSettleTime) // an earlier problem may refer to the previous value
	for pause := 5 * time.Millisecond; ; pause = min(pause*3/2, 500*time.Millisecond) {
		var resp *ztv1.ListCredentialsResponse
		resp, err = c.ListCredentials(ctx, &ztv1.ListCredentialsRequest{Namespace: namespace, Name: name})
		switch {
		case status.Code(err) == codes.PermissionDenied, status.Code(err) == codes.Unauthenticated:
			return last, unreachable, err
		case err != nil:
		case len(resp.Credentials) == 0: // the Credential was deleted
			return &ztv1.CredentialStatus{Credential: committed.Credential}, nil, nil
		default:
			if last, unreachable = resp.Credentials[0], resp.Unreachable; len(awaited(last)) == 0 {
				return last, unreachable, nil
			}
		}
		select {
		case <-ctx.Done():
			return last, unreachable, err
		case <-explain:
			for _, line := range holderProblems(awaited(last)) {
				a.note("waiting for %s", line)
			}
		case <-time.After(pause):
		}
	}
}

// lagging returns the connected holders that are not known to use a Credential's current version.
func lagging(c *ztv1.CredentialStatus) []*ztv1.CredentialHolder {
	return slices.DeleteFunc(slices.Clone(c.GetHolders()), func(h *ztv1.CredentialHolder) bool {
		return !h.Unconfirmed && (h.Version == c.Version || c.Version > 0 && h.Version > c.Version)
	})
}

// disconnected returns the disconnected instances that need a Credential's value, each with that fact as its problem.
func disconnected(c *ztv1.CredentialStatus) (out []*ztv1.CredentialHolder) {
	for _, h := range c.GetDisconnected() {
		out = append(out, &ztv1.CredentialHolder{Workload: h.Workload, Instance: h.Instance, Problem: "the proxy is not connected"})
	}
	return out
}

// withReasons returns copies of lagging holders in which every holder has a problem.
func withReasons(late []*ztv1.CredentialHolder) (out []*ztv1.CredentialHolder) {
	for _, h := range late {
		out = append(out, &ztv1.CredentialHolder{Workload: h.Workload, Instance: h.Instance, Problem: cmp.Or(h.Problem, "no confirmation has arrived")})
	}
	return out
}

// holderProblems returns one line for each workload and problem, sorted.
func holderProblems(holders []*ztv1.CredentialHolder) (lines []string) {
	instances := map[[2]string][]string{}
	for _, h := range holders {
		if key := [2]string{h.Workload, h.Problem}; h.Problem != "" {
			instances[key] = append(instances[key], h.Instance)
		}
	}
	for key, ids := range instances {
		lines = append(lines, printable(fmt.Sprintf("%s (%s): %s", key[0], phrase.List(ids, 3), key[1])))
	}
	slices.Sort(lines)
	return lines
}
