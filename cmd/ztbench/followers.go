package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A follower is a server that has joined the first server's cluster.
type follower struct {
	*child
	addresses response
}

// grow adds servers until the cluster has n of them, and waits until all of them vote and have caught up.
func (m *mesh) grow(ctx context.Context, n int, timeout time.Duration) error {
	for i := 1; i < n; i++ {
		made, err := m.admin.CreateToken(ctx, &ztv1.CreateTokenRequest{Server: true})
		if err != nil {
			return err
		}
		dir := filepath.Join(m.dir, fmt.Sprint("server", i))
		err = controlplane.Join(ctx, controlplane.JoinConfig{DataDir: dir, Server: m.addresses.Node, Token: made.Token, Logger: slog.New(slog.DiscardHandler)})
		if err != nil {
			return err
		}
		c, at, err := startProgram(ctx, m.program, "server", "--kind", kindMesh, "--dir", dir)
		if err != nil {
			return err
		}
		m.followers = append(m.followers, follower{c, at})
		if err := m.awaitMembers(ctx, i+1, timeout); err != nil {
			return err
		}
	}
	return nil
}

func (m *mesh) awaitMembers(ctx context.Context, n int, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		resp, err := m.admin.ListMembers(ctx, &ztv1.ListMembersRequest{})
		members := resp.GetMembers()
		behind := func(s *ztv1.Member) bool { return !s.Voter || !s.Reachable || s.Revision != members[0].Revision }
		if len(members) == n && !slices.ContainsFunc(members, behind) {
			return nil
		}
		if stopped := wait.Sleep(ctx, 100*time.Millisecond); stopped != nil {
			return errors.Join(fmt.Errorf("server %d has not caught up: %w", n, stopped), err)
		}
	}
}

func (m *mesh) stopFollowers() error {
	var errs []error
	for _, f := range m.followers {
		errs = append(errs, f.stop())
	}
	return errors.Join(errs...)
}

// proxyAddresses returns the address at which each server accepts proxies.
func (m *mesh) proxyAddresses(plain bool) (out []string) {
	for _, s := range append([]follower{{addresses: m.addresses}}, m.followers...) {
		if plain {
			out = append(out, s.addresses.Plain)
		} else {
			out = append(out, s.addresses.Node)
		}
	}
	return out
}

// The usage method returns the total usage of all servers.
func (m *mesh) usage() (total usage, err error) {
	for _, s := range append([]follower{{child: m.child}}, m.followers...) {
		u, err := s.usage()
		if err != nil {
			return usage{}, err
		}
		total = usage{cpu: total.cpu + u.cpu, rss: total.rss + u.rss, peak: total.peak + u.peak}
	}
	return total, nil
}
