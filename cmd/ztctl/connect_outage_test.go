package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// checkOutage stops the server. A login then opens tunnels that it has not used, and so does the manual's emergency access.
func (w *edgeWorld) checkOutage() {
	t := w.t
	// The services of the namespace "a" would fill the limit, if they came first.
	documents := map[string]string{}
	var names []string
	for i := range 100 {
		names = append(names, fmt.Sprint("s", i))
		documents["Workload a/"+names[i]] = "{serves: [{name: ssh, port: 22, protocol: tcp}]}"
	}
	documents["Grant a/all"] = "{from: {gateways: [edge/public], users: {provider: corp, subjects: [id-anna]}}, to: {services: [" + strings.Join(names, ", ") + "]}}"
	w.Change(documents)
	w.awaitTunnels("bastion.shop.mesh", w.tokenFile)
	anna, bob, carl, operator := w.laptop("anna"), w.laptop("bob"), w.laptop("carl"), w.laptop("nobody")
	anna.run("login"+w.firstFlags(), app.ExitOK, "you can reach 100 of your 102 services")
	bob.run("login"+w.firstFlags(), app.ExitOK)
	machine := decodeOutput[struct{ Instances []logintoken.Instance }](t, carl.run("connect bastion.shop.mesh --list-instances -o json"+w.firstFlags(), app.ExitOK)).Instances[0]
	carl.run("logout", app.ExitOK)
	if left, _ := filepath.Glob(carl.home + "/.config/ztmesh/gateways/*/*"); left != nil {
		t.Errorf("a logout has left the files %v", left)
	}

	page, err := os.ReadFile("../../docs/operations/outages.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "## Emergency access")
	scripts := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(section, 2)
	if out, err := operator.script(scripts[0][1], "ZTCTL_CONFIG="+w.Contexts(w.Servers...)).CombinedOutput(); err != nil {
		t.Fatalf("preparing the emergency access: %v\n%s", err, out)
	}
	w.Settle(w.Gateways[0].Config.Address, w.Gateways[1].Config.Address, machine.Address)
	w.Servers[0].Stop()

	echo := func(l *laptop, line string) {
		t.Helper()
		l.start(strings.NewReader("ping"), strings.Fields("connect --stdio "+line)...).expect(app.ExitOK, "ping")
	}
	for _, target := range []string{"bastion.shop.mesh", "bastion.shop.mesh 2222", "wiki.wiki.mesh:db", "bastion-1.bastion.shop.mesh"} {
		echo(anna, target)
	}
	denied := bob.start(nil, "connect", "--stdio", "bastion.shop.mesh") // waits for the servers

	// The last command of the manual keeps running, and prints its address.
	var out mesh.Log
	connect := operator.script(strings.Replace(scripts[1][1], "\nztctl ", "\nexec ztctl ", 1))
	connect.Stdout, connect.Stderr = &out, &out
	if err := connect.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		connect.Process.Signal(os.Interrupt)
		if err := connect.Wait(); err != nil {
			t.Errorf("using the emergency access: %v\n%s", err, &out)
		}
	}()
	w.Until("the emergency port is open", func() bool { return strings.Contains(out.String(), " forwards to ") })
	if port := (&localPort{process: &process{t: t}, Address: strings.Fields(out.String())[0]}); !port.echoes() {
		t.Error("the emergency port does not reach the service")
	}
	flags := " --token-file " + filepath.Join(operator.home, "emergency.jwt") + w.firstFlags()
	echo(operator, "bastion.shop.mesh --instance "+machine.ID+flags)
	operator.run("connect wiki.wiki.mesh"+flags, app.ExitError, "the bearer token was rejected")
	denied.expect(app.ExitError, "The login service is not available")
}

// script returns a command that runs shell commands in the laptop's home directory, with further variables.
func (l *laptop) script(commands string, variables ...string) *exec.Cmd {
	cmd := exec.CommandContext(l.t.Context(), "bash", "-e", "-o", "pipefail", "-c", commands)
	cmd.Dir, cmd.Env = l.home, append(variables, "PATH="+os.Getenv("PATH"), "HOME="+l.home, "https_proxy="+l.proxy, "SSL_CERT_FILE="+l.caFile)
	return cmd
}
