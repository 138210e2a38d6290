package main

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// ownedByCluster reports whether a Kubernetes cluster owns the namespaces of a change. It returns an error if a cluster
// owns only some of them, because no single step could apply such a change.
func ownedByCluster(before *learn.Judge, what candidate) (bool, error) {
	owners := clusterOwners(before)
	var owned, other string
	for _, d := range what.Puts {
		if ns := d.Ref().Namespace; owners[ns] != "" {
			owned = ns
		} else {
			other = ns
		}
	}
	if owned != "" && other != "" {
		return false, withHint(fmt.Errorf("the Kubernetes cluster %s owns namespace %s, but not namespace %s", owners[owned], owned, other),
			"promote the changes to these namespaces separately")
	}
	return owned != "", nil
}

// printPromotion prints a checked change as a file for kubectl or a GitOps repository. The servers would reject the change
// from ztctl, because the cluster's objects are the only source of the documents.
func (a *app) printPromotion(before *learn.Judge, what candidate, o promoteOptions) error {
	kept := map[spec.Key]bool{}
	for _, d := range what.Puts {
		kept[d.Key()] = true
	}
	docs, remove := forKubectl(what.Puts, before), []string{}
	for _, d := range before.Documents() {
		if !slices.Contains(what.Namespaces, d.Ref().Namespace) || kept[d.Key()] || d.ByOperator() {
			continue
		}
		if !d.IsTemporary() {
			remove = append(remove, kubectlDelete(d.Key()))
		} else if expired := before.ExpiredCopy(d, a.now()); expired != nil {
			docs = append(docs, expired)
		}
	}
	if o.dryRun {
		a.note("the checks passed; without --dry-run, promote prints %s for kubectl", phrase.Count(len(docs), "document", "documents"))
		docs = nil
	}
	if a.settings.Output == "json" {
		return a.printPromotionJSON(docs, remove)
	} else if o.dryRun {
		return nil
	}
	lines := []string{"Promoted by ztctl after " + periodText(o.after) + " in shadow mode.", applyWithKubectl}
	for _, command := range remove {
		lines = append(lines, "Then run: "+command)
		a.note("warning: \"kubectl apply\" deletes nothing; to complete the change, run \"%s\"", command)
	}
	var texts []string
	for _, d := range docs {
		texts = append(texts, spec.YAML(d))
	}
	a.note("nothing was committed, because a Kubernetes cluster owns the namespace")
	a.note("next: pass the output to \"kubectl apply -f -\", or commit it to your GitOps repository")
	_, err := io.WriteString(a.out, yamlComment(lines...)+strings.Join(texts, "---\n"))
	return err
}

func (a *app) printPromotionJSON(docs []*spec.Document, remove []string) error {
	out := struct {
		Documents []json.RawMessage `json:"documents"`
		Commands  []string          `json:"deleteCommands"`
	}{[]json.RawMessage{}, remove}
	for _, d := range docs {
		raw, err := yamlToJSON([]byte(spec.YAML(d)))
		if err != nil {
			return err
		}
		out.Documents = append(out.Documents, raw)
	}
	return a.print(out, nil)
}
