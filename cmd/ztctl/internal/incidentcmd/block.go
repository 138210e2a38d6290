package incidentcmd

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// blockOptions are the arguments and flags of `ztctl block`.
type blockOptions struct {
	target         blockTarget
	reason         string
	duration       time.Duration // value of --for, or 0 if the flag is not set
	until          string        // unparsed value of --until
	dryRun         bool
	wait           proxywait.Options
	idempotencyKey string
}

func (a runner) newBlock() *cobra.Command {
	var o blockOptions
	cmd := &cobra.Command{
		Use:   "block [WORKLOAD...] --reason TEXT",
		Short: "Deny selected requests immediately, even if a grant allows them",
		Long: `block creates a Block, a document that denies requests even if a grant allows
them. Proxies terminate the blocked callers' open connections and deny new
requests, reporting the Block as the reason. The command waits until the
affected proxies have confirmed the Block. It waits only briefly for the proxies
of other namespaces, and lists those that have not confirmed.

Specify the callers to block as workload arguments, or use flags to block whole
namespaces, trust domains, SPIFFE IDs or users. Use --service to block only
calls to specific services. If you specify services but no callers, all calls to
those services are denied.

--instance blocks one instance, such as a stolen machine, and leaves the other
instances of its workload running. The instance can neither call nor be called,
gets no new certificates or Credentials, and cannot enroll again. A workload
argument then only limits the search for the instance. If the Block cannot hold
somewhere, the command still commits it, names a wider Block, and exits with 4.

A Block identifies a user by provider and subject. --user also accepts the other
forms that ztmesh displays, and the verified email address of a known login. It
refuses a user name, an unverified address or an ambiguous name, and lists the
subjects to choose from. The command reports how many logins match, and warns
if the subject is unknown. Use --subject to block exactly the subject you give.

The Block expires after the --for duration or at the --until time. You can also
remove it with "ztctl unblock". The Block is not part of your spec files, and
"ztctl apply" never removes it while it is active.

The Block's namespace and name are derived from its target. For example,
blocking the workload shop/web creates the Block shop/web. Blocks for callers
without a namespace, such as users, are stored in the namespace "mesh". Blocking
the same target again replaces the reason and the expiration time.`,
		Example: `  ztctl block shop/web --reason "INC-42: stolen key" --for 1h
  ztctl block --instance web-3 --reason "INC-43: stolen machine"
  ztctl block --user corp:248289761001 --reason "left the company"
  ztctl block --user corp:anna@corp.example --reason "stolen laptop" --dry-run
  ztctl block shop/web --service bank/ledger --reason "floods it" --until 2030-08-01T18:00:00Z
  ztctl block --service shop/orders --reason "restoring a backup" --dry-run
  ztctl get blocks
  ztctl unblock shop/web`,
		RunE: func(cmd *cobra.Command, args []string) error {
			o.target.workloads = args
			return a.block(cmd.Context(), o)
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.reason, "reason", "", "`TEXT` that explains the Block and is shown with every denial")
	f.DurationVar(&o.duration, "for", 0, "how long the Block lasts, as a `DURATION` such as 1h or 2d (default: until you run \"ztctl unblock\")")
	f.StringVar(&o.until, "until", "", "`TIME` at which the Block expires, such as 18:00 or 2026-08-01T18:00:00Z")
	o.target.flags(cmd)
	f.BoolVar(&o.dryRun, "dry-run", false, "show which proxies would be affected, but do not commit the Block")
	o.wait.Flags(cmd)
	app.IdempotencyKeyFlag(cmd, &o.idempotencyKey)
	cmd.MarkFlagsMutuallyExclusive("for", "until")
	cmd.MarkFlagsMutuallyExclusive("dry-run", "no-wait")
	if err := cmd.MarkFlagRequired("reason"); err != nil {
		panic(err) // the flag is defined above
	}
	return cmd
}

func (a runner) block(ctx context.Context, o blockOptions) error {
	ref, b, err := o.target.resolveOffline(a.Settings.Namespace)
	if err != nil {
		return err
	}
	if len(o.target.instances) == 0 { // the instances determine the namespace
		a.warnBlockScope(ref, o.target.in)
	}
	until, err := a.blockEnd(o)
	if err != nil {
		return err
	}
	typed := a.Args
	if until != nil { // a retry must request the same expiration time
		end := until.AsTime().Format(time.RFC3339)
		a.Args = replaceFlag(replaceFlag(a.Args, "--until", "--until", end), "--for", "--until", end)
	}
	return a.WithClient(func(c *client.Client) error {
		var chosen []blockedPerson
		p := &blockedPeople{}
		if o.target.hasPeople() {
			if p, err = a.findPeople(ctx, c, o.target); err != nil {
				return err
			}
			if ref, b, chosen, err = p.toBlock(typed); err != nil {
				a.noteGaps(p.known)
				return err
			}
		}
		if len(o.target.instances) > 0 {
			if err := a.findInstances(ctx, c, &o.target, nil); err != nil {
				return err
			}
			if ref, b, err = o.target.resolve(a.Settings.Namespace); err != nil {
				return err
			}
		}
		b.Reason, b.Until = o.reason, until
		stored, err := a.storeBlock(ctx, c, ref, b, o)
		if err != nil {
			return p.explain(err, b)
		}
		a.noteRemains(stored)
		resp := a.reportBlocked(p.known, chosen, stored)
		if o.dryRun {
			return a.Print(resp, func() error { return proxywait.PrintDryRun(a.App, resp) })
		}
		a.Note("to remove the Block, run: ztctl unblock %s", ref)
		return cmp.Or(proxywait.Await(ctx, a.App, c, o.wait, "block", resp), p.checkFound(chosen))
	})
}

// storeBlock commits a Block, or validates it in a dry run, and prints its rule.
func (a runner) storeBlock(ctx context.Context, c *client.Client, ref spec.Ref, b *ztv1.Block, o blockOptions) (*ztv1.BlockResponse, error) {
	if err := a.checkReplaced(ctx, c, ref, b); err != nil {
		return nil, err
	}
	req := &ztv1.BlockRequest{Namespace: ref.Namespace, Name: ref.Name, Block: b, DryRun: o.dryRun, IdempotencyKey: o.idempotencyKey}
	resp, err := app.Mutate(ctx, a.App, c.Block, req)
	if err == nil && a.Settings.Output == "table" {
		end := "until it is removed"
		if b.Until != nil {
			end = "until " + b.Until.AsTime().Format(time.RFC3339)
		}
		fmt.Fprintf(a.Out, "Block %s: %s, %s\n", ref, app.Printable(spec.DescribeBlock(b, ref.Namespace)), end)
	}
	return resp, err
}

// blockEnd returns the Block's expiration time, rounded up to a whole second, or nil if the Block does not
// expire.
func (a runner) blockEnd(o blockOptions) (*timestamppb.Timestamp, error) {
	if o.until == "" && o.duration == 0 {
		return nil, nil
	}
	end := a.Now().Add(o.duration)
	if o.until != "" {
		var err error
		if end, err = app.ParseTime("--until", o.until, a.Now(), app.Next); err != nil {
			return nil, err
		}
	}
	if !end.After(a.Now()) {
		return nil, cli.WithHint(fmt.Errorf("the Block would expire at %s, which is in the past", end.UTC().Format(time.RFC3339)),
			"specify a later time, or omit the expiration time to keep the Block until you run \"ztctl unblock\"")
	}
	if whole := end.Truncate(time.Second); !whole.Equal(end) {
		end = whole.Add(time.Second)
	}
	return timestamppb.New(end), nil
}

// storedBlock returns the Block with this name, or nil if there is none.
func (a runner) storedBlock(ctx context.Context, c *client.Client, ref spec.Ref) (*ztv1.Document, error) {
	resp, err := c.GetDocument(ctx, &ztv1.GetDocumentRequest{Kind: spec.KindBlock, Namespace: ref.Namespace, Name: ref.Name}, client.WaitForServers())
	if status.Code(err) == codes.NotFound {
		return nil, nil
	}
	return resp.GetDocument().GetDocument(), a.ExplainError(err)
}

// checkReplaced returns an error if storing a new Block would silently lift an existing Block. This can
// happen because a new Block overwrites any Block with the same name. Overwriting is an error in these cases:
//   - The existing Block comes from the spec files.
//   - The existing Block is still active and denies different requests than the new Block.
func (a runner) checkReplaced(ctx context.Context, c *client.Client, ref spec.Ref, b *ztv1.Block) error {
	doc, err := a.storedBlock(ctx, c, ref)
	if err != nil || doc == nil {
		return err
	}
	old := doc.GetBlock()
	ended := old.GetUntil() != nil && !old.Until.AsTime().After(a.Now())
	oldDenial := spec.DescribeBlock(old, ref.Namespace)
	switch {
	case !(&spec.Document{Document: doc}).ByOperator():
		return cli.WithHint(fmt.Errorf("cannot replace the Block %s because it is defined in spec files", ref), "use --name to give the new Block a different name")
	case !ended && oldDenial != spec.DescribeBlock(b, ref.Namespace):
		return cli.WithHint(fmt.Errorf("the Block %s already exists with a different rule: %s", ref, oldDenial),
			"to keep both Blocks, use --name to give the new Block a different name")
	}
	return nil
}

// blockTarget holds the command-line arguments and flags that name a Block and select the calls to deny.
type blockTarget struct {
	workloads    []string // positional arguments
	namespaces   []string
	trustDomains []string
	spiffeIDs    []string
	users        []string // any names of people; the resolve method needs PROVIDER:SUBJECT
	subjects     []string // people whose names are not looked up
	instances    []string // IDs or names
	services     []string
	name, in     string

	found []*ztv1.BlockedInstance // the result of looking up the instances
}

func (t *blockTarget) flags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringArrayVar(&t.instances, "instance", nil, "ID, host name or pod name of an `INSTANCE` that the Block isolates; repeatable")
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
			return ref, nil, cli.WithHint(err, "use NAMESPACE/NAME, or pass -n NAMESPACE")
		}
		if len(t.instances) == 0 {
			b.Workloads = append(b.Workloads, ref.String())
			nameParts, namespaces = append(nameParts, ref.Name), append(namespaces, ref.Namespace)
		}
	}
	for _, i := range t.found {
		ref, _ := spec.ParseRef(i.Workload, "") // an instance's workload is always valid
		b.Instances = append(b.Instances, i)
		nameParts, namespaces = append(nameParts, "instance-"+i.Id), append(namespaces, ref.Namespace)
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
			return ref, nil, cli.WithHint(err, "use --service NAMESPACE/NAME, or pass -n NAMESPACE")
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
	if len(t.instances) > 0 && (len(t.workloads) > 1 || len(t.services) > 0) {
		return cli.WithHint(errors.New("--instance allows at most one workload, and no --service"), "a Block on an instance applies to all of its calls; omit the other arguments")
	}
	kinds := 0
	for _, list := range [][]string{slices.Concat(t.workloads, t.instances), t.namespaces, t.trustDomains, t.spiffeIDs, slices.Concat(t.users, t.subjects)} {
		kinds += min(len(list), 1)
	}
	switch {
	case kinds > 1:
		return cli.WithHint(errors.New("a Block can select only one kind of caller"), "create a separate Block for each kind of caller: workloads, --instance, --caller-namespace, --trust-domain, --spiffe-id or --user")
	case kinds == 0 && len(t.services) == 0:
		return cli.WithHint(errors.New("a Block must specify at least one caller or service"), "specify a workload, such as shop/web, or use --help to see the other ways to select callers and services")
	}
	return nil
}

// blockedUsers parses PROVIDER:SUBJECT arguments. It returns nil if there are none.
func blockedUsers(users []string) (*ztv1.BlockedUsers, error) {
	var out *ztv1.BlockedUsers
	for _, u := range users {
		provider, subject, ok := strings.Cut(u, ":")
		if !ok || provider == "" || subject == "" || provider != cmp.Or(out.GetProvider(), provider) {
			return nil, cli.WithHint(fmt.Errorf("--user %q is invalid: each value must be PROVIDER:SUBJECT, and all values must have the same provider", u), "specify an IdentityProvider and the \"sub\" claim of the user's JWTs, such as corp:248289761001")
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

// warnBlockScope warns if a Block is outside the namespace that -n selects, and --in did not ask for that. In an
// incident, -n must neither narrow a Block nor make the command fail.
func (a runner) warnBlockScope(block spec.Ref, in string) {
	if in == "" && !a.InScope(block.Namespace) {
		a.Note("warning: -n %s does not limit a Block; this Block is in namespace %s", app.Printable(a.Settings.Scope), block.Namespace)
	}
}

// replaceFlag returns args with one flag replaced by another flag and value.
func replaceFlag(args []string, old, flag, value string) []string {
	var out []string
	for i := 0; i < len(args); i++ {
		switch {
		case args[i] == old && i+1 < len(args):
			i++
			out = append(out, flag, value)
		case strings.HasPrefix(args[i], old+"="):
			out = append(out, flag, value)
		default:
			out = append(out, args[i])
		}
	}
	return out
}
