package main

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/cmd/internal/settings"
)

// packageUser is the Unix user and group that the package creates. The user owns the join tokens and credentials
// that operators install, and the group is the primary group of all instances.
const packageUser = "ztagent"

// validUser matches the user names that systemd-sysusers accepts.
var validUser = regexp.MustCompile(`^[a-zA-Z0-9_-]{1,31}$`)

func (p *program) newSetupUser() *cobra.Command {
	return &cobra.Command{
		Use:   "setup-user INSTANCE",
		Short: "Create the Unix user for an instance of the package's systemd unit",
		Long: `Create the Unix user that the unit ztagent@INSTANCE runs as, and print the user's name.

The command also gives the new user read access to the files that are listed in the
instance's configuration, such as the join token. It changes only files that are owned
by the user ztagent.

The unit runs this command as root before each start, so you do not need to run it yourself.`,
		Example: "  ztagent setup-user shop-web",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if args[0] == "" || strings.ContainsRune(args[0], '/') {
				return fmt.Errorf("%q is not an instance name; for the unit ztagent@shop-web, use shop-web", args[0])
			}
			if os.Geteuid() != 0 {
				return errors.New("only root can create users; run the command with sudo")
			}
			return p.setupUser(cmd.Context(), readUnit(cmd.Context(), args[0]))
		},
	}
}

// A unit describes an instance of ztagent@.service.
type unit struct {
	instance string
	user     string // the unit's current User setting
	file     string // the agent's configuration file
	config   config
}

// readUnit reads an instance's settings, including those from drop-in files. It ignores errors in the agent's
// configuration, because the agent reports them.
func readUnit(ctx context.Context, instance string) unit {
	u := unit{instance: instance, file: "/etc/ztmesh/agents/" + instance + ".yaml"}
	show := func(property string) string {
		out, _ := exec.CommandContext(ctx, "systemctl", "show", "--value", "-p", property, u.name()).Output() // fails without systemd
		return strings.TrimSpace(string(out))
	}
	u.user = cmp.Or(show("User"), packageUser+"-"+instance)
	environ := strings.Fields(cmp.Or(show("Environment"), "ZTAGENT_DATA_DIR=/var/lib/ztagent/"+instance))
	settings.Load(keys(&u.config), pflag.NewFlagSet("", pflag.ContinueOnError), settings.Source{
		Prefix: "ZTAGENT_", Environ: append(environ, "ZTAGENT_CONFIG="+u.file),
	})
	return u
}

func (u unit) name() string { return "ztagent@" + u.instance + ".service" }

// dropIn returns the path of the file that overrides the unit's user. The file name sorts before the names of
// an operator's drop-in files, so that those take precedence.
func (u unit) dropIn() string { return "/run/systemd/system/" + u.name() + ".d/00-ztagent-user.conf" }

// ownUser returns the name of the instance's own user. If the instance's name is too long for a user name or
// contains other characters, the user name contains a hash instead.
func (u unit) ownUser() string {
	if name := packageUser + "-" + u.instance; validUser.MatchString(name) {
		return name
	}
	return fmt.Sprintf("%s-%.8x", packageUser, sha256.Sum256([]byte(u.instance)))
}

// setupUser prepares the user of a unit. It writes nothing if the user is already prepared, so an instance can
// restart on a full or read-only disk.
func (p *program) setupUser(ctx context.Context, u unit) error {
	shared, err := user.Lookup(packageUser)
	if err != nil {
		return fmt.Errorf("%w; install the ztmesh-agent package first", err)
	}
	overridden, _ := os.ReadFile(u.dropIn())
	if u.user != packageUser+"-"+u.instance && string(overridden) != userSetting(u.user) { // the operator has chosen a user
		_, err := fmt.Fprintln(p.out, u.user)
		return err
	}
	own, err := createUser(ctx, u.ownUser(), shared)
	if err != nil {
		return err
	}
	from, _ := strconv.Atoi(shared.Uid) // UIDs are numbers on Unix
	to, _ := strconv.Atoi(own.Uid)
	name := own.Username
	if reason, first := u.needsSharedUser(name); reason != "" && isOwner(from, u.config.DataDir) {
		name = packageUser
		fmt.Fprintf(p.err, "ztagent: %s keeps the shared user %s, because %s; to isolate the instance, %s, "+
			"run \"chown -R %s %s\", and restart the instance\n", u.name(), packageUser, reason, first, own.Username, u.config.DataDir)
	} else {
		err = u.shareFiles(from, to)
	}
	if name != u.user {
		err = errors.Join(err, u.overrideUser(ctx, name))
	}
	fmt.Fprintln(p.out, name)
	return err
}

// needsSharedUser explains why an instance that has run as the shared user would break under its own user, and
// what the operator must change first. It returns empty strings if the instance can switch users.
func (u unit) needsSharedUser(own string) (reason, first string) {
	switch {
	case u.config.NoEnvoy && !u.config.Proxyless:
		return "its separate Envoy service needs access to the agent's sockets", "run that service as " + own
	case u.config.SPIRESocket != "":
		return "SPIRE may identify its Envoy by that user", "change the Workload's SPIRE selector to unix:user:" + own
	}
	return "", ""
}

// createUser returns the named user, which it creates if necessary. The user becomes a member of the shared
// user's groups, through which operators may have granted access to credentials.
func createUser(ctx context.Context, name string, shared *user.User) (*user.User, error) {
	var lines, member []string
	if existing, err := user.Lookup(name); err != nil {
		lines = append(lines, fmt.Sprintf(`u %s -:%s "ztmesh agent and Envoy" /var/lib/ztagent`, name, packageUser))
	} else {
		member, _ = existing.GroupIds() // on error, systemd-sysusers checks the memberships
	}
	groups, _ := shared.GroupIds() // on error, the user gets no additional groups
	for _, id := range groups {
		if group, err := user.LookupGroupId(id); err == nil && id != shared.Gid && !slices.Contains(member, id) && validUser.MatchString(group.Name) {
			lines = append(lines, "m "+name+" "+group.Name)
		}
	}
	if len(lines) > 0 {
		if out, err := exec.CommandContext(ctx, "systemd-sysusers", append([]string{"--inline"}, lines...)...).CombinedOutput(); err != nil {
			return nil, fmt.Errorf("create the user %s with systemd-sysusers: %w: %s", name, err, out)
		}
	}
	return user.Lookup(name)
}

func userSetting(name string) string { return "[Service]\nUser=" + name + "\n" }

// overrideUser changes the unit's user until the next boot. The change also applies to a start of the unit that
// is waiting for this command.
func (u unit) overrideUser(ctx context.Context, name string) error {
	if err := os.MkdirAll(filepath.Dir(u.dropIn()), 0o755); err != nil {
		return err
	}
	if err := os.WriteFile(u.dropIn(), []byte(userSetting(name)), 0o644); err != nil {
		return err
	}
	if out, err := exec.CommandContext(ctx, "systemctl", "daemon-reload").CombinedOutput(); err != nil {
		return fmt.Errorf("systemctl daemon-reload: %w: %s", err, out)
	}
	return nil
}

// shareFiles gives the instance's user the access that the shared user has as the owner of the instance's files.
// Both users are given as UIDs.
func (u unit) shareFiles(from, to int) error {
	var errs []error
	for _, file := range []string{u.file, u.config.TokenFile, u.config.AttestCert, u.config.AttestKey, u.config.PublicRoots, u.config.MetricsTokenFile} {
		errs = append(errs, share(file, mayRead, from, to))
	}
	if socket := strings.TrimPrefix(u.config.WorkloadAPI, "unix://"); socket != "" && !strings.HasPrefix(socket, "/run/ztagent/") {
		errs = append(errs, share(filepath.Dir(socket), mayRead|mayWrite|maySearch, from, to))
	}
	errs = append(errs, share(filepath.Dir(u.config.DataDir), maySearch, from, to))
	if u.config.DataDir != "/var/lib/ztagent/"+u.instance { // systemd changes the owner of the default directory
		errs = append(errs, handOver(u.config.DataDir, from, to))
	}
	return errors.Join(errs...)
}
