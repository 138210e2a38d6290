package accesscmd

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/gatewayclient"
)

// connectToSite serves an HTTP application on the local port.
func (a runner) connectToSite(ctx context.Context, g *gateway, at gatewayclient.Address, local netip.AddrPort, command []string, o connectOptions) error {
	if o.stdio {
		return errStdioForSite(at.Host)
	}
	site, err := g.OpenSite(ctx, at)
	if err != nil {
		return err
	}
	defer site.Close()
	g.remember()
	return a.serveLocally(ctx, g, local, command, localService{
		name: site.Address.URL(""), user: site.User, site: site, otherUsers: o.otherUsers,
		serve: func(ctx context.Context, l *net.TCPListener, report func(error)) error {
			return (&gatewayclient.SiteProxy{Site: site, OtherUsers: o.otherUsers, Report: report}).Serve(ctx, l)
		},
	})
}

func errStdioForSite(host string) error {
	return cli.WithHint(fmt.Errorf("--stdio needs a TCP port, but %s is the host of an HTTP application", host),
		"omit --stdio, or name a TCP port, as in bastion.shop.mesh:22")
}

func localURL(local netip.AddrPort) string { return "http://" + local.String() }

// siteEnvironment returns the additional variables of a command that uses an HTTP application. The words are searched
// for URLs of the application that have a user name.
func siteEnvironment(getenv func(string) string, site gatewayclient.Address, local netip.AddrPort, words []string) []string {
	env := []string{"ZT_URL=" + localURL(local)}
	// Without an exception, many clients would send their requests for the local port to the user's forward proxy.
	for _, name := range []string{"no_proxy", "NO_PROXY"} {
		if list := cmp.Or(getenv(name), getenv("no_proxy"), getenv("NO_PROXY")); list != "*" {
			env = append(env, name+"="+strings.TrimPrefix(list+","+local.Addr().String(), ","))
		}
	}
	count, err := strconv.ParseUint(cmp.Or(getenv("GIT_CONFIG_COUNT"), "0"), 10, 31)
	if err != nil {
		return env // git reports the invalid variable
	}
	for _, setting := range gitSettings(site, local, words) {
		env = append(env, fmt.Sprintf("GIT_CONFIG_KEY_%d=%s", count, setting[0]), fmt.Sprintf("GIT_CONFIG_VALUE_%d=%s", count, setting[1]))
		count++
	}
	return append(env, fmt.Sprint("GIT_CONFIG_COUNT=", count))
}

// gitCredentialHelper passes git's questions about the local port on as questions about a public host. The user's saved
// passwords then apply, and none is saved under a random port. Git runs it with a POSIX shell, also on Windows.
const gitCredentialHelper = `!f() { case $1 in get) set fill;; store) set approve;; erase) set reject;; *) return;; esac; ` +
	`{ cat; echo protocol=https; echo host=%s; } | { git credential $1 || echo quit=1; } | sed -e /^protocol=/d -e /^host=/d -e /^path=/d; }; f`

// gitSettings returns the keys and values that make git send its requests for a site to the local port. Repositories keep
// the public URL.
// Git matches http.<url>.* against the rewritten URL, so the user's settings for the public URL do not apply.
func gitSettings(site gatewayclient.Address, local netip.AddrPort, words []string) [][2]string {
	credential := "credential." + localURL(local)
	settings := [][2]string{
		{credential + ".helper", ""}, // removes the user's helpers for this URL
		{credential + ".helper", fmt.Sprintf(gitCredentialHelper, site)},
		{credential + ".useHttpPath", "true"},      // the user's own setting applies in the helper
		{"lfs.transfer.enableHrefRewrite", "true"}, // applies insteadOf to the server's links to large files
	}
	// insteadOf compares prefixes, so each user name needs its own setting.
	users := []string{""}
	withUser := regexp.MustCompile(`https://([^/@\s]+@)` + regexp.QuoteMeta(site.Host) + `[:/]`)
	for _, m := range withUser.FindAllStringSubmatch(strings.Join(words, " "), -1) {
		users = append(users, m[1])
	}
	for _, user := range slices.Compact(slices.Sorted(slices.Values(users))) {
		for _, host := range slices.Compact([]string{site.String(), fmt.Sprint(site.Host, ":", site.Port)}) {
			settings = append(settings, [2]string{"url.http://" + user + local.String() + "/.insteadOf", "https://" + user + host + "/"})
		}
	}
	return settings
}

// gitRemotes returns words that include the remote URLs of the repository in which a command runs.
func gitRemotes(ctx context.Context, command []string) []string {
	var args []string
	if strings.TrimSuffix(filepath.Base(command[0]), ".exe") == "git" {
		for rest := command[1:]; len(rest) > 1 && rest[0] == "-C"; rest = rest[2:] {
			args = append(args, rest[:2]...)
		}
	}
	out, _ := exec.CommandContext(ctx, "git", append(args, "config", "--get-regexp", `url$`)...).Output() // there may be no git or no repository
	return strings.Fields(string(out))
}
