package onboard

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// Kubernetes returns the documents for the pods of the selected namespaces.
func Kubernetes(o *Objects, opts Options) (*Result, error) {
	g := newGenerator(opts, o)
	g.notes = append(g.notes, o.notes...)
	namespaces, err := o.selectNamespaces(opts.Namespaces)
	if err != nil {
		return nil, err
	}
	for _, p := range o.pods {
		if ns := p.Metadata.Namespace; !slices.Contains(namespaces, ns) {
			g.notes.add(Warning, "to onboard them, render the manifests for the right namespace, or omit -n", "skipped the pods in namespace %s", ns)
		}
	}
	if g.cluster, err = g.clusterName(o, namespaces); err != nil {
		return nil, err
	}
	g.peers = slices.Concat(o.networks(), privateRanges)
	if opts.Peers == nil && len(g.peers) == len(privateRanges) {
		g.notes.add(Guess, "if pods or load balancers have other addresses, list all ranges with --peers",
			"callers without a sidecar have private IPv4 addresses, because the input shows no pod addresses")
	}
	var apps []*application
	o.attributeJobPods()
	for _, ns := range namespaces {
		if opts.SplitAccounts {
			g.planMoves(o, ns)
		}
		found, err := g.applicationsOf(o, ns)
		if err != nil {
			return nil, err
		}
		apps = append(apps, found...)
		g.checkNamespace(o, ns)
		g.checkCallbacks(o, ns)
	}
	if g.moves != nil {
		alignProtocols(o, apps)
		if err := g.inherit(o, apps); err != nil {
			return nil, err
		}
	}
	if err := g.addApplications(apps); err != nil {
		return nil, err
	}
	for _, ns := range namespaces {
		if err := g.addCalls(o, ns, namespaces); err != nil {
			return nil, err
		}
	}
	r, err := g.result(namespaces)
	if err != nil {
		return nil, err
	}
	r.Joined = slices.ContainsFunc(apps, func(a *application) bool { return a.inside }) && !slices.ContainsFunc(apps, func(a *application) bool { return a.outside })
	if opts.SplitAccounts {
		err = g.addSplitFiles(o, r)
		r.Notes = g.notes.sorted()
	}
	return r, err
}

// attributeJobPods attributes the pods of a CronJob's Jobs to the CronJob.
func (o *Objects) attributeJobPods() {
	jobs := map[[2]string]*pod{}
	for _, p := range o.pods {
		if p.template && p.job != "" {
			jobs[[2]string{p.Metadata.Namespace, p.job}] = p
		}
	}
	for _, p := range o.pods {
		if job := jobs[[2]string{p.Metadata.Namespace, p.job}]; job != nil {
			p.source, p.kind, p.name = job.source, job.kind, job.name
		}
	}
}

// selectNamespaces returns the namespaces to onboard.
func (o *Objects) selectNamespaces(wanted []string) ([]string, error) {
	var found []string
	for _, p := range o.pods {
		found = append(found, p.Metadata.Namespace)
	}
	found = sortedSet(found)
	if len(found) == 0 && !o.live {
		return nil, errorf(renderHint, "the input contains no pods, Deployments, StatefulSets, DaemonSets, Jobs or CronJobs")
	}
	if len(wanted) == 0 {
		wanted = found
		if len(found) > 1 {
			wanted = slices.DeleteFunc(slices.Clone(found), func(ns string) bool { return ns == "kube-system" })
		}
	}
	for _, ns := range wanted {
		switch {
		case ns == "kube-system" || ns == spec.MeshNamespace || ns == o.serverNamespace:
			return nil, errorf("select the namespace of an application with -n", "pods in namespace %s cannot join the mesh", ns)
		case !o.live && !slices.Contains(found, ns):
			return nil, errorf("omit -n, or select one of these namespaces: "+phrase.List(found, maxListed), "the input contains no pods in namespace %s", ns)
		}
	}
	return sortedSet(wanted), nil
}

// clusterName returns the name by which the spec knows the Kubernetes cluster.
func (g *generator) clusterName(o *Objects, namespaces []string) (string, error) {
	if name := cmp.Or(g.Cluster, o.cluster); name != "" {
		return name, nil
	}
	var owners, nearby, all []string
	for _, ns := range namespaces {
		if owner := g.owner(ns); owner != "" {
			owners = append(owners, owner)
		}
	}
	for _, c := range g.mesh.GetKubernetes() {
		all = append(all, c.GetName())
	}
	for _, d := range g.existing {
		if a, ok := d.ServiceAccount(); ok {
			all = append(all, a.Cluster)
			if slices.Contains(namespaces, a.Namespace) {
				nearby = append(nearby, a.Cluster)
			}
		}
	}
	for _, list := range [][]string{nearby, owners, all} {
		switch list = sortedSet(list); {
		case len(list) == 1:
			return list[0], nil
		case len(list) > 1:
			return "", errorf("name the pods' cluster with --cluster", "the spec has several Kubernetes clusters: %s", phrase.List(list, maxListed))
		}
	}
	g.notes.add(Guess, "if you set the chart value \"cluster\", pass the same name with --cluster", "the cluster's name is main, which is the Helm chart's default")
	return "main", nil
}

// applicationsOf returns one application for each service account of a namespace. Accounts without pods count too,
// because Helm hooks and "kubectl run" create their pods later.
func (g *generator) applicationsOf(o *Objects, namespace string) ([]*application, error) {
	pods := map[string][]*pod{"default": nil}
	for _, a := range o.accounts {
		if a.Metadata.Namespace == namespace {
			pods[a.Metadata.Name] = nil
		}
	}
	for _, m := range g.moves {
		if m.namespace() == namespace {
			pods[m.from] = nil
		}
	}
	for _, p := range o.pods {
		if p.Metadata.Namespace == namespace && g.canJoin(p) {
			pods[p.account()] = append(pods[p.account()], p)
		}
	}
	var apps []*application
	for _, name := range slices.Sorted(maps.Keys(pods)) {
		if !names.Host(name) {
			return nil, errorf(renderHint, "namespace %s uses the invalid service account name %q", namespace, name)
		}
		a := &application{
			ref:     spec.Ref{Namespace: spec.PodsBelongTo(g.mesh, g.cluster, namespace), Name: name},
			account: &spec.ServiceAccount{Cluster: g.cluster, Namespace: namespace, Name: name},
			pods:    pods[name],
			move:    g.moveTo(namespace, name),
		}
		g.addPods(a, o)
		apps = append(apps, a)
	}
	// Calls to a Service without a selector go to the mesh service of the same name, so no new Workload may take it.
	for _, s := range o.services {
		if s.Metadata.Namespace == namespace && len(s.Spec.Selector) == 0 && s.Spec.Type != "ExternalName" {
			g.reserved[spec.Ref{Namespace: apps[0].ref.Namespace, Name: s.Metadata.Name}] = true
		}
	}
	return apps, nil
}

// addPods adds the ports of the pods that share a service account.
func (g *generator) addPods(a *application, o *Objects) {
	bySource := map[string]podPorts{}
	var programs []string
	for _, p := range a.pods {
		if p.isRunning() {
			a.outside, a.inside = a.outside || !p.hasSidecar(), a.inside || p.hasSidecar()
		}
		if bySource[p.source] == nil {
			bySource[p.source] = podPorts{}
		}
		for _, number := range o.addPorts(bySource[p.source], p) {
			g.notes.add(Info, "", "port %d of %s is not a TCP port, so its traffic passes without encryption or authorization", number, p.source)
		}
		if p.template || p.kind != "Job" {
			programs = append(programs, p.source)
		}
		g.checkPod(p)
	}
	for _, source := range slices.Sorted(maps.Keys(bySource)) {
		for _, number := range slices.Sorted(maps.Keys(bySource[source])) {
			c := bySource[source][number]
			g.checkCallers(c, source)
			a.add(&port{number: number, name: cmp.Or(append([]string{c.label}, c.names...)...), choice: c.choose(), source: source, public: c.public})
		}
	}
	if programs = sortedSet(programs); len(programs) > 1 && !g.SplitAccounts {
		g.notes.add(Info, "to give them different access, generate separate service accounts with --split-accounts DIR", "%s share the service account %s, so they have one identity",
			phrase.List(programs, maxListed), fmt.Sprint(a.account.Namespace, "/", a.account.Name))
	}
}
