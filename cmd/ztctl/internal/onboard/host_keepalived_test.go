package onboard

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

func TestKeepalivedAddresses(t *testing.T) {
	dir := t.TempDir()
	write := func(name, text string) string {
		name = filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return name
	}
	config := write("keepalived.conf", `vrrp_instance db {
  unicast_peer { 10.0.0.3 }
  virtual_ipaddress {
    10.0.0.100/24 brd 10.0.0.255 dev eth0 ! 10.0.0.7
    # 10.0.0.8
  }
  virtual_routes { 10.5.0.0/24 via 10.0.0.1 }
}
include conf.d/*.conf
`)
	write("conf.d/a.conf", "vrrp_instance six { virtual_ipaddress_excluded {fe80::1/64\nfd00::100/64} }\ninclude ../keepalived.conf\n")
	read := func(defaultFile string) string {
		addresses, err := KeepalivedAddresses(filepath.Join(dir, "proc"), defaultFile)
		return fmt.Sprint(addresses, err)
	}
	equal(t, "the default file", read(config), "[10.0.0.100/32 fd00::100/128] <nil>")
	equal(t, "no keepalived", read(filepath.Join(dir, "missing")), "[] <nil>")
	write("proc/7/cmdline", "/usr/sbin/keepalived\x00-n\x00-f\x00"+write("other.conf", "virtual_ipaddress { 10.0.0.200 }")+"\x00")
	equal(t, "the file of a running keepalived", read(config), "[10.0.0.200/32] <nil>")
}
