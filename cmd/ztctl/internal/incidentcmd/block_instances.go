package incidentcmd

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file resolves the values of --instance.

var instanceID = regexp.MustCompile(`^[0-9a-f]{32}$`)

// minIDPrefix keeps a short name, such as "db", from selecting an instance by the start of its ID.
const minIDPrefix = 6

// namesInstance reports whether text is the ID of an instance, the start of that ID, its name, or its pod with or without the cluster.
func namesInstance(text string, p *ztv1.Proxy) bool {
	return len(text) >= minIDPrefix && strings.HasPrefix(p.Instance, text) ||
		text != "" && (p.Name == text || strings.HasSuffix("/"+p.Pod, "/"+text))
}

// findInstances replaces a target's instances with their IDs and workloads. It looks among the registered instances and the
// given ones. A workload argument limits the search, and lets a complete ID select an instance that is not registered.
func (a runner) findInstances(ctx context.Context, c *client.Client, t *blockTarget, others []*ztv1.Proxy) error {
	st, err := app.Call(ctx, a.App, c.GetStatus, &ztv1.GetStatusRequest{})
	if err != nil {
		return err
	}
	var workload string
	if len(t.workloads) > 0 {
		ref, _ := spec.ParseRef(t.workloads[0], a.Settings.Namespace) // resolveOffline has checked it
		workload = ref.String()
	}
	for _, text := range t.instances {
		var found []*ztv1.Proxy
		for _, p := range slices.Concat(st.Proxies, others) {
			selected := p.Instance == text || !instanceID.MatchString(text) && namesInstance(text, p) // a claimed name cannot shadow an ID
			if selected && (p.Workload == workload || workload == "" && a.InScope(p.Workload)) &&
				!slices.ContainsFunc(found, func(f *ztv1.Proxy) bool { return f.Instance == p.Instance }) {
				found = append(found, p)
			}
		}
		if found == nil && workload != "" && instanceID.MatchString(text) {
			found = []*ztv1.Proxy{{Instance: text, Workload: workload}}
			a.Note("warning: %s is not a registered instance of %s; check the ID in \"ztctl log\"", text, workload)
		}
		if len(found) != 1 {
			return notOneInstance(text, found)
		}
		a.ReplaceArg(text, found[0].Instance) // a retry must not select a replacement
		t.found = append(t.found, &ztv1.BlockedInstance{Id: found[0].Instance, Workload: found[0].Workload})
	}
	slices.SortFunc(t.found, func(a, b *ztv1.BlockedInstance) int { return strings.Compare(a.Id, b.Id) })
	t.found = slices.CompactFunc(t.found, func(a, b *ztv1.BlockedInstance) bool { return a.Id == b.Id })
	return nil
}

func notOneInstance(text string, found []*ztv1.Proxy) error {
	if found == nil {
		return cli.WithHint(fmt.Errorf("no instance has the ID or name %q", text),
			"run \"ztctl status\" to list the instances; for a deregistered instance, specify its workload and its complete ID")
	}
	var choices []string
	for _, p := range found[:min(len(found), app.MaxInstances)] {
		choices = append(choices, fmt.Sprintf("%s (%s at %s)", p.Instance, p.Workload, p.Address))
	}
	return cli.WithHint(fmt.Errorf("%q matches %d instances", text, len(found)), "specify the workload too, or one of these IDs: %s", strings.Join(choices, ", "))
}

// instanceBlockToLift returns the name of the Block that selects exactly a target's instances, which need not be registered.
func (a runner) instanceBlockToLift(ctx context.Context, c *client.Client, t blockTarget) (spec.Ref, error) {
	blocks, err := a.awaitDocuments(ctx, c, spec.KindBlock)
	if err != nil {
		return spec.Ref{}, err
	}
	var listed []*ztv1.Proxy
	for _, d := range blocks {
		for _, i := range d.GetBlock().GetInstances() {
			ref, _ := spec.ParseRef(i.Workload, d.Ref().Namespace) // stored documents are valid
			listed = append(listed, &ztv1.Proxy{Instance: i.Id, Workload: ref.String()})
		}
	}
	if err := a.findInstances(ctx, c, &t, listed); err != nil {
		return spec.Ref{}, err
	}
	ref, wanted, err := t.resolve(a.Settings.Namespace)
	var same, overlapping []spec.Ref
	for _, d := range blocks {
		if slices.ContainsFunc(d.GetBlock().GetInstances(), func(i *ztv1.BlockedInstance) bool {
			return slices.ContainsFunc(t.found, func(f *ztv1.BlockedInstance) bool { return f.Id == i.Id })
		}) {
			if overlapping = append(overlapping, d.Ref()); spec.DescribeBlock(d.GetBlock(), d.Ref().Namespace) == spec.DescribeBlock(wanted, ref.Namespace) {
				same = append(same, d.Ref())
			}
		}
	}
	switch {
	case err != nil, t.name != "", overlapping == nil:
		return ref, err
	case len(overlapping) == 1 && len(same) == 1:
		return same[0], nil
	}
	return ref, cli.WithHint(fmt.Errorf("removing one Block would not unblock exactly these instances, which are in the Blocks %v", overlapping),
		"run \"ztctl get blocks\", and remove a Block by its name")
}

// noteRemains prints what a Block on instances leaves valid.
func (a runner) noteRemains(resp *ztv1.BlockResponse) {
	if len(resp.Remains) == 0 || a.Settings.Output != "table" {
		return
	}
	fmt.Fprintln(a.Out, "The Block does not revoke:")
	for _, text := range resp.Remains {
		fmt.Fprintf(a.Out, "  - %s\n", app.Printable(text))
	}
}
