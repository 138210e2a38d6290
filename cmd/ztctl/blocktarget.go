package main

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// blockTarget holds the command-line arguments and flags that name a Block and select the calls to deny.
type blockTarget struct {
	workloads    []string // positional arguments
	namespaces   []string
	trustDomains []string
	spiffeIDs    []string
	users        []string // any names of people; the resolve method needs PROVIDER:SUBJECT
	subjects     []string // people whose names are not looked up
	services     []string
	name, in     string
}

func (t *blockTarget) flags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringArrayVar(&t.namespaces, "caller-namespace", nil, "the Block applies to calls from all workloads in this `NAMESPACE`; repeatable")
	f.StringArrayVar(&t.trustDomains, "trust-domain", nil, "the Block applies to calls from all workloads in this trust `DOMAIN`; repeatable")
	f.StringArrayVar(&t.spiffeIDs, "spiffe-id", nil, "SPIFFE `ID` of a caller that the Block applies to, such as a caller from a federated trust domain; repeatable")
	f.StringArrayVar(&t.users, "user", nil, "`USER` that the Block applies to, as PROVIDER:SUBJECT or as the verified email address of a known login; repeatable")
	f.StringArrayVar(&t.subjects, "subject", nil, "like --user, but `PROVIDER:SUBJECT` is never read as an email address or a user name; repeatable")
	f.StringArrayVar(&t.services, "service", nil, "limit the Block to calls to this `SERVICE`; repeatable (default: all calls)")
	f.StringVar(&t.name, "name", "", "`NAME` of the Block (default: derived from the target)")
	f.StringVar(&t.in, "in", "", "`NAMESPACE` of the Block (default: the target's namespace, or \"mesh\")")
}

// The resolve method returns a Block that denies the selected calls, along with the Block's name. A name
// given without a namespace, such as "web" instead of "shop/web", is resolved in the given namespace.
func (t blockTarget) resolve(namespace string) (spec.Ref, *ztv1.Block, error) {
	if err := t.validate(); err != nil {
		return spec.Ref{}, nil, err
	}
	b := &ztv1.Block{Namespaces: t.namespaces, TrustDomains: t.trustDomains, SpiffeIds: t.spiffeIDs}
	var nameParts, namespaces []string // used to derive the Block's name and namespace
	for _, w := range t.workloads {
		ref, err := spec.ParseRef(w, namespace)
		if err != nil {
			return ref, nil, withHint(err, "use NAMESPACE/NAME, or pass -n NAMESPACE")
		}
		b.Workloads = append(b.Workloads, ref.String())
		nameParts, namespaces = append(nameParts, ref.Name), append(namespaces, ref.Namespace)
	}
	for _, ns := range t.namespaces {
		nameParts, namespaces = append(nameParts, "namespace-"+ns), append(namespaces, ns)
	}
	nameParts = slices.Concat(nameParts, t.trustDomains, t.spiffeIDs, t.users)
	var err error
	if b.Users, err = blockedUsers(t.users); err != nil {
		return spec.Ref{}, nil, err
	}
	callerNamespaces := namespaces
	for _, s := range t.services {
		ref, err := spec.ParseRef(s, cmp.Or(namespace, common(callerNamespaces)))
		if err != nil {
			return ref, nil, withHint(err, "use --service NAMESPACE/NAME, or pass -n NAMESPACE")
		}
		b.Services = append(b.Services, ref.String())
		nameParts = append(nameParts, "to-"+ref.Name)
		if callerNamespaces == nil {
			namespaces = append(namespaces, ref.Namespace)
		}
	}
	ref := spec.Ref{
		Namespace: cmp.Or(t.in, common(namespaces), spec.MeshNamespace),
		Name:      cmp.Or(t.name, dnsLabel(strings.Join(nameParts, "-"))),
	}
	return ref, b, nil
}

// hasPeople reports whether the target selects users.
func (t blockTarget) hasPeople() bool { return len(t.users)+len(t.subjects) > 0 }

// resolveOffline is like the resolve method, but accepts any names of people. If there are such names, only the error
// is meaningful.
func (t blockTarget) resolveOffline(namespace string) (spec.Ref, *ztv1.Block, error) {
	if t.hasPeople() {
		t.users, t.subjects = []string{"any:user"}, nil
	}
	return t.resolve(namespace)
}

// The validate method checks that the target is not empty and selects at most one kind of caller.
func (t blockTarget) validate() error {
	kinds := 0
	for _, list := range [][]string{t.workloads, t.namespaces, t.trustDomains, t.spiffeIDs, slices.Concat(t.users, t.subjects)} {
		kinds += min(len(list), 1)
	}
	switch {
	case kinds > 1:
		return withHint(errors.New("a Block can select only one kind of caller"), "create a separate Block for each kind of caller: workloads, --caller-namespace, --trust-domain, --spiffe-id or --user")
	case kinds == 0 && len(t.services) == 0:
		return withHint(errors.New("a Block must specify at least one caller or service"), "specify a workload, such as shop/web, or use --help to see the other ways to select callers and services")
	}
	return nil
}

// blockedUsers parses PROVIDER:SUBJECT arguments. It returns nil if there are none.
func blockedUsers(users []string) (*ztv1.BlockedUsers, error) {
	var out *ztv1.BlockedUsers
	for _, u := range users {
		provider, subject, ok := strings.Cut(u, ":")
		if !ok || provider == "" || subject == "" || provider != cmp.Or(out.GetProvider(), provider) {
			return nil, withHint(fmt.Errorf("--user %q is invalid: each value must be PROVIDER:SUBJECT, and all values must have the same provider", u), "specify an IdentityProvider and the \"sub\" claim of the user's JWTs, such as corp:248289761001")
		}
		if out == nil {
			out = &ztv1.BlockedUsers{Provider: provider}
		}
		if !slices.Contains(out.Subjects, subject) {
			out.Subjects = append(out.Subjects, subject)
		}
	}
	return out, nil
}

// The common function returns the value shared by all elements of a list, or "" if the elements differ.
func common(list []string) string {
	if list = slices.Compact(slices.Sorted(slices.Values(list))); len(list) == 1 {
		return list[0]
	}
	return ""
}

// dnsLabel converts text to an RFC 1123 DNS label. It returns a valid label unchanged. Otherwise it sanitizes
// the text and appends a hash, so that different inputs produce different labels.
func dnsLabel(text string) string {
	label := strings.Trim(strings.Map(func(r rune) rune {
		switch {
		case r >= 'a' && r <= 'z' || r >= '0' && r <= '9':
			return r
		case r >= 'A' && r <= 'Z':
			return r - 'A' + 'a'
		}
		return '-'
	}, text), "-")
	const maxLength = 63
	if label == text && len(text) <= maxLength {
		return text
	}
	hash := fmt.Sprintf("%x", sha256.Sum256([]byte(text)))[:8]
	label = strings.Trim(label[:min(len(label), maxLength-1-len(hash))], "-")
	return strings.TrimPrefix(label+"-"+hash, "-")
}
