package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/onboard"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// hasLogin reports whether the user has configured a context or a token, even one that does not work.
func (a *app) hasLogin() bool {
	if a.settings.Token != "" || a.settings.Context != "" {
		return true
	}
	path, err := a.settings.contextsFile()
	if err != nil {
		return false // there is no home directory
	}
	c, err := client.Open(path, "", a.clientOptions())
	if err == nil {
		c.Close()
	}
	var none *client.NoContextError
	return !errors.As(err, &none) || !none.FileMissing && !none.FileEmpty
}

// storedForOnboarding returns the stored documents, or those in the --base files. A login that does not work is an
// error, because output that ignores the stored documents could overwrite them.
func (a *app) storedForOnboarding(ctx context.Context, base []string) (docs []*spec.Document, err error) {
	if base != nil {
		_, docs, problems, err := a.parseSpec(base)
		if a.printProblems(problems); len(problems) > 0 {
			err = withHint(errors.New(phrase.Count(len(problems), "problem", "problems")), fixProblems)
		}
		if err != nil {
			return nil, fmt.Errorf("--base: %w", err)
		}
		return docs, nil
	}
	err = a.withClient(func(c *client.Client) (err error) {
		docs, err = a.storedDocuments(ctx, c)
		return err
	})
	if err != nil && ctx.Err() == nil {
		err = withHint(err, "onboard reads the stored spec to preserve its documents; to do without it, add --offline")
	}
	return docs, err
}

func (a *app) storedDocuments(ctx context.Context, c *client.Client) (docs []*spec.Document, err error) {
	stored, _, err := a.listDocuments(ctx, c, &ztv1.ListDocumentsRequest{})
	for _, d := range stored {
		docs = append(docs, &spec.Document{Document: d.Document})
	}
	return docs, err
}

// checkOnboarded returns an error if an apply contains output of "ztctl onboard" that was generated without the stored
// spec, and would overwrite existing policy.
func (a *app) checkOnboarded(ctx context.Context, c *client.Client, files []spec.File, docs []*spec.Document, merge bool) error {
	unchecked := onboard.Unchecked(files, docs)
	if unchecked == nil {
		return nil
	}
	stored, err := a.storedDocuments(ctx, c)
	if err != nil {
		return err
	}
	others := map[string]int{} // the number of documents from other files, by namespace
	for _, d := range docs {
		others[d.Ref().Namespace]++
	}
	var replaced []string
	for _, d := range unchecked {
		ns := d.Ref().Namespace
		if others[ns]--; others[ns] == 0 && !merge {
			replaced = append(replaced, ns)
		}
	}
	if harm := onboard.Overwritten(files, unchecked, stored, replaced); harm != nil {
		return withHint(fmt.Errorf("\"ztctl onboard\" generated these documents without the stored spec, and they would %s", phrase.List(harm, 10)),
			"nothing was changed; run onboard again with a login or a current and complete --base, or remove its comment from the top of the file to apply the file anyway")
	}
	return nil
}

// appliedTimeout limits the optional reading of a cluster's ztmesh objects.
const appliedTimeout = 30 * time.Second

// readAppliedObjects adds the ztmesh objects of the user's cluster to manifests, if the user has a kubeconfig. Without a
// login, that is the only way to see what "kubectl apply" would overwrite.
func (a *app) readAppliedObjects(ctx context.Context, objects *onboard.Objects, f *onboardFlags) {
	home, _ := os.UserHomeDir()
	if _, err := os.Stat(filepath.Join(home, ".kube", "config")); err != nil && f.kubeconfig+f.kubeContext+os.Getenv("KUBECONFIG") == "" {
		return
	}
	cluster, err := a.kubernetesCluster(f)
	if err == nil {
		ctx, cancel := context.WithTimeout(ctx, appliedTimeout)
		defer cancel()
		err = objects.ReadApplied(ctx, cluster, f.Namespaces)
	}
	if err != nil {
		a.note("note: the cluster's existing documents were not read: %s", printable(err.Error()))
	} else {
		a.note("note: read the existing documents with kubectl; to ignore that cluster, add --offline")
	}
}

// kubernetesObjects reads the manifests, or the cluster if there are none.
func (a *app) kubernetesObjects(ctx context.Context, f *onboardFlags) (*onboard.Objects, error) {
	if f.paths != nil {
		reader := &specReader{stdin: a.in, visited: map[string]bool{}}
		for _, path := range f.paths {
			if err := reader.readPath(path); err != nil {
				return nil, err
			}
		}
		for _, s := range reader.skipped {
			if !reader.visited[s.realPath] && startsWith(s.realPath, documentStart.Match) {
				a.note("skipped %s because %s", printable(s.name), s.reason)
			}
		}
		namespace := ""
		if len(f.Namespaces) == 1 {
			namespace = f.Namespaces[0]
		}
		objects, err := onboard.ReadManifests(reader.files, namespace)
		if err == nil && !f.Online && !f.offline {
			a.readAppliedObjects(ctx, objects, f)
		}
		return objects, cmp.Or(err, ctx.Err())
	}
	cluster, err := a.kubernetesCluster(f)
	if err != nil {
		return nil, err
	}
	defer a.showElapsed("reading the Kubernetes cluster")()
	ctx, cancel := context.WithTimeout(ctx, max(a.settings.RequestTimeout, 5*time.Minute))
	defer cancel()
	return onboard.ReadCluster(ctx, cluster, slices.Compact(slices.Sorted(slices.Values(f.Namespaces))))
}

func (a *app) kubernetesCluster(f *onboardFlags) (onboard.Cluster, error) {
	var flags []string
	if f.kubeconfig != "" {
		flags = append(flags, "--kubeconfig="+f.kubeconfig)
	}
	if f.kubeContext != "" {
		flags = append(flags, "--context="+f.kubeContext)
	}
	program, err := exec.LookPath("kubectl")
	if err == nil {
		return onboard.Kubectl(program, flags...), nil
	}
	if host := os.Getenv("KUBERNETES_SERVICE_HOST"); host != "" && flags == nil {
		cluster, err := onboard.InPod(host, os.Getenv("KUBERNETES_SERVICE_PORT"), onboard.AccountDir)
		return cluster, defaultHint(err, "mount the pod's service account token, or pass manifests with -f")
	}
	return nil, withHint(errors.New("cannot read the Kubernetes cluster, because kubectl is not on the PATH"), "install kubectl, or pass manifests with -f")
}

// probeWait is how long --probe waits for each response.
const probeWait = 2 * time.Second

func onboardHost(ctx context.Context, f *onboardFlags) (*onboard.Result, error) {
	listeners, err := onboard.Listeners("/proc")
	if err != nil {
		return nil, err
	}
	for i, name := range f.Users {
		if u, err := user.LookupId(name); err == nil {
			f.Users[i] = u.Username
		} else if _, err := user.Lookup(name); err != nil && !slices.ContainsFunc(listeners, func(l onboard.Listener) bool { return l.User == name }) {
			return nil, withHint(fmt.Errorf("this host has no user %q", name), "run \"ps -eo user:32,comm\" to see the users of the running programs")
		}
	}
	if f.probe {
		if onboard.Probe(ctx, listeners, f.HostOptions, probeWait); ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	return onboard.Host(listeners, f.HostOptions, f.Options)
}
