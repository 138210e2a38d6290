package main

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
)

const (
	// packagedConfig is the configuration file of the systemd service in the ztmesh-server package.
	packagedConfig = "/etc/ztmesh/ztd.yaml"
	packagedJoin   = "to join the packaged ztd service to a cluster, run: sudo -u ztd ztd join --config " + packagedConfig +
		" --server HOST:7401 --token-file - <server.token"
)

// configFile returns the path of the command's configuration file, or "" if there is none.
func configFile(cmd *cobra.Command) string {
	return cmp.Or(cmd.Flag("config").Value.String(), os.Getenv("ZTD_CONFIG"))
}

// ignoresPackage reports whether this host has the server package but the command uses no configuration file.
func ignoresPackage(cmd *cobra.Command) bool {
	_, err := os.Stat(packagedConfig)
	return err == nil && configFile(cmd) == ""
}

// runCommandLine returns the command that starts the server with the settings of cmd.
func runCommandLine(cmd *cobra.Command, c config) string {
	line := "ztd run --data-dir " + c.DataDir
	file := configFile(cmd)
	var sources string
	for _, name := range []string{"kek", "upstream-ca"} {
		if f := cmd.Flag(name); f != nil && f.Changed {
			sources += fmt.Sprintf(" --%s %q", name, f.Value)
		}
	}
	switch {
	case file == packagedConfig && !cmd.Flag("data-dir").Changed && sources == "":
		return "sudo systemctl enable --now ztd"
	case file != "":
		line += " --config " + file
	}
	return line + sources
}

// checkJoinTarget returns an error if a join would succeed but create a data directory that the server's
// service does not use or cannot read.
func checkJoinTarget(cmd *cobra.Command, c config) error {
	if ignoresPackage(cmd) && !cmd.Flag("data-dir").Changed && os.Getenv("ZTD_DATA_DIR") == "" {
		return cli.WithHint(errors.New("this host has the ztmesh-server package, whose service does not use the default data directory; "+
			"pass --config or --data-dir"), "%s", packagedJoin)
	}
	if os.Geteuid() != 0 {
		return nil
	}
	dir, owner := privateOwner(c.DataDir)
	if owner == 0 {
		return nil
	}
	name := "#" + strconv.Itoa(owner)
	if u, err := user.LookupId(strconv.Itoa(owner)); err == nil {
		name = u.Username
	}
	return cli.WithHint(fmt.Errorf("%s belongs to user %s, who could not read the files that root creates in it", dir, name),
		"run the command with \"sudo -u '%s'\"; if the server runs as root, first create the data directory with root as its owner", name)
}

// privateOwner finds the nearest existing directory on a path. If only its owner can access the directory,
// privateOwner returns the directory and the owner's user ID. Otherwise, the returned ID is 0.
func privateOwner(path string) (dir string, owner int) {
	info, err := os.Stat(path)
	if parent := filepath.Dir(path); errors.Is(err, fs.ErrNotExist) && parent != path {
		return privateOwner(parent)
	}
	if err != nil || info.Mode().Perm()&0o077 != 0 {
		return path, 0
	}
	return path, int(info.Sys().(*syscall.Stat_t).Uid)
}
