package onboard

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

func TestEphemeralPorts(t *testing.T) {
	// jvm returns the listeners of a host on which one JVM listens on the given ports.
	jvm := func(portRange string, numbers ...int) []Listener {
		dir := t.TempDir()
		files := map[string]string{
			"sys/net/ipv4/ip_local_port_range": portRange + "\n", "sys/net/ipv4/ip_local_reserved_ports": "41000,42000-42009\n",
			"7/status": "Name:\tjava\nUid:\t4242\t4242\n", "7/cmdline": "java\x00-Dcom.sun.management.jmxremote.port=45000\x00", "7/fd/0": "",
		}
		for _, n := range numbers {
			files["net/tcp"] += fmt.Sprintf("0: 00000000:%04X 00000000:0000 0A 0 0 0 4242 0 %[1]d\n", n)
		}
		for name, text := range files {
			if err := os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o700); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range numbers {
			if err := os.Symlink(fmt.Sprintf("socket:[%d]", n), filepath.Join(dir, "7/fd", fmt.Sprint(n))); err != nil {
				t.Fatal(err)
			}
		}
		listeners, err := Listeners(dir)
		if err != nil {
			t.Fatal(err)
		}
		return listeners
	}
	const usual, leftOut = "32768\t60999", "warning: left port 40363 of java (user 4242) outside the mesh"
	for _, test := range []struct {
		name      string
		listeners []Listener
		opts      Options
		want      string
		warnings  []string
	}{
		{"random", jvm(usual, 9092, 40363), Options{}, "kafka 9092/tcp", []string{leftOut}},
		{"only random", jvm(usual, 40363), Options{}, "kafka", []string{"com.sun.management.jmxremote.rmi.port"}},
		{"reserved or above the range", jvm(usual, 41000, 42009, 61000), Options{}, "kafka 41000/tcp 42009/tcp 61000/tcp", nil},
		{"set with a flag", jvm(usual, 40363), Options{Ports: []PortSetting{{"kafka", 40363, "http"}}}, "kafka 40363/http", nil},
		{"declared", jvm(usual, 40363), Options{Stored: parse(t, document("Workload shop/kafka", "serves: [{name: a, port: 40363, protocol: tcp}]")), Reopen: ReopenAll}, "kafka 40363/tcp", nil},
		{"on the command line", jvm(usual, 45000), Options{}, "kafka 45000/tcp", []string{"add 45000 to net.ipv4.ip_local_reserved_ports"}},
		{"wide range", jvm("1024\t65535", 9092, 20001), Options{}, "kafka 9092/tcp", []string{"declared port 9092", "left port 20001"}},
	} {
		t.Run(test.name, func(t *testing.T) {
			test.opts.Namespaces, test.opts.Online, test.opts.Now, test.opts.Until = []string{"shop"}, true, start, start
			r, err := Host(test.listeners, HostOptions{Name: "kafka"}, test.opts)
			if err != nil {
				t.Fatal(err)
			}
			equal(t, "ports", ports(r), []string{test.want})
			equal(t, "warned", hasNote(r, "warning:"), test.warnings != nil)
			wantNotes(t, r, test.warnings...)
		})
	}
}
