package onboard

import (
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/net/hostaddr"
)

// KeepalivedConfig is where keepalived reads its configuration by default.
const KeepalivedConfig = "/etc/keepalived/keepalived.conf"

// KeepalivedAddresses returns the floating addresses in keepalived's configuration, which a standby does not hold. It reads
// the files that the running keepalived processes of this host were started with, or else the default file. The error names
// the files that exist but cannot be read, and the result then has the addresses of the other files.
func KeepalivedAddresses(proc, defaultFile string) ([]netip.Prefix, error) {
	files := keepalivedFiles(proc, defaultFile)
	if files == nil {
		files = []string{defaultFile}
	}
	k := &keepalivedReader{}
	for _, file := range files {
		k.read(file)
	}
	return k.addresses, errors.Join(k.errs...)
}

// keepalivedFiles returns the configuration files of the keepalived processes in this network namespace.
func keepalivedFiles(proc, defaultFile string) (files []string) {
	own, _ := os.Readlink(filepath.Join(proc, "self/ns/net"))
	commands, _ := filepath.Glob(filepath.Join(proc, "[0-9]*/cmdline")) // the pattern is valid
	for _, command := range commands {
		text, _ := os.ReadFile(command) // the process may have exited
		args, dir := strings.Split(string(text), "\x00"), filepath.Dir(command)
		if filepath.Base(args[0]) != "keepalived" {
			continue
		}
		if network, err := os.Readlink(filepath.Join(dir, "ns/net")); err == nil && network != own {
			continue
		}
		file := defaultFile
		for i, arg := range args {
			if value, ok := strings.CutPrefix(arg, "--use-file="); ok {
				file = value
			} else if (arg == "-f" || arg == "--use-file") && i+1 < len(args) {
				file = args[i+1]
			}
		}
		if !filepath.IsAbs(file) {
			file = filepath.Join(dir, "cwd", file)
		}
		files = append(files, file)
	}
	return files
}

type keepalivedReader struct {
	seen      []string
	inList    bool // the reader is inside a list of virtual addresses
	addresses []netip.Prefix
	errs      []error
}

// read adds the addresses in a file and in the files that it includes.
func (k *keepalivedReader) read(file string) {
	const maxFiles = 1000 // ends a cycle of includes through symbolic links
	if slices.Contains(k.seen, file) || len(k.seen) >= maxFiles {
		return
	}
	k.seen = append(k.seen, file)
	text, err := os.ReadFile(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		k.errs = append(k.errs, fmt.Errorf("read keepalived's configuration: %w", err))
	}
	for line := range strings.Lines(string(text)) {
		if comment := strings.IndexAny(line, "#!"); comment >= 0 {
			line = line[:comment]
		}
		words := strings.Fields(strings.NewReplacer("{", " { ", "}", " } ", `"`, "").Replace(line))
		if len(words) == 2 && strings.HasPrefix(words[0], "include") {
			pattern := words[1]
			if !filepath.IsAbs(pattern) {
				pattern = filepath.Join(filepath.Dir(file), pattern)
			}
			included, _ := filepath.Glob(pattern) // keepalived reports an invalid pattern
			for _, name := range included {
				k.read(name)
			}
			continue
		}
		k.readWords(words)
	}
}

func (k *keepalivedReader) readWords(words []string) {
	for i, word := range words {
		text, _, _ := strings.Cut(word, "/")
		a, err := netip.ParseAddr(text)
		switch {
		case word == "virtual_ipaddress" || word == "virtual_ipaddress_excluded":
			k.inList = true
		case word == "}":
			k.inList = false
		case k.inList && err == nil && hostaddr.Callable(a) && (i == 0 || !slices.Contains([]string{"brd", "broadcast", "peer"}, words[i-1])):
			k.addresses = append(k.addresses, netip.PrefixFrom(a, a.BitLen()))
		}
	}
}
