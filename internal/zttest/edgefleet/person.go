package edgefleet

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
)

// Person is a user with a laptop. The laptop has a browser and ztctl, but no admin credential.
type Person struct {
	browser.Account
	Subject, Email string
	Browser        *browser.Browser
	Home           string
	// OpenLogin handles the address that ztctl prints for a login. By default, it logs in with Browser.
	OpenLogin func(address string) error

	w *World
}

// Person adds a user to the provider. The user has a second factor.
func (w *World) Person(name string, groups ...string) *Person {
	p := &Person{
		Account: browser.Account{User: name, Password: "password", Code: "123456"}, Subject: "id-" + name, Email: name + "@corp.example",
		Browser: w.Network.Browser(), Home: w.T.TempDir(), w: w,
	}
	w.Provider.SetUser(demoidp.User{Name: name, Password: p.Password, Code: p.Code, Subject: p.Subject, Email: p.Email, Groups: groups})
	p.OpenLogin = func(address string) error {
		page, err := p.Browser.Login(address, p.Account)
		if err == nil && page.URL.Hostname() != "127.0.0.1" {
			err = fmt.Errorf("it ended at %s", page)
		}
		return err
	}
	return p
}

// Visit opens a page, logs in if the provider asks, and checks that the browser arrives at the same address. It
// returns the host's login cookie, as the value of a Cookie header.
func (p *Person) Visit(address string) (cookie string) {
	p.w.T.Helper()
	page, err := p.Browser.Login(address, p.Account)
	p.w.Check(err)
	if page.Status != http.StatusOK || page.URL.String() != address {
		p.w.T.Fatalf("%s did not arrive at %s, but at %s\n%s", p.User, address, page, strings.Join(page.Visited, "\n"))
	}
	return logintoken.Cookie + "=" + p.Browser.Cookies(address)[logintoken.Cookie]
}

// LogOut confirms the logout page of a host, and returns the resulting page.
func (p *Person) LogOut(origin string) *browser.Page {
	p.w.T.Helper()
	page, err := p.Browser.Open(origin + logintoken.LogoutPath)
	p.w.Check(err)
	page, err = p.Browser.Submit(page, nil)
	p.w.Check(err)
	return page
}

// Program is a process on a person's laptop.
type Program struct {
	*zttest.Process
	stderr bytes.Buffer
	read   chan struct{} // closed when stderr is complete
	w      *World
}

var loginAddress = regexp.MustCompile(`https://\S+` + logintoken.CLILoginPath + `\S+`)

// Start runs a shell command on the laptop until the test ends, and completes each login that ztctl asks for. The
// gateway is already selected. The input and the output may be nil.
func (p *Person) Start(command string, stdin io.Reader, stdout io.Writer) *Program {
	p.w.T.Helper()
	messages, stderr := io.Pipe()
	process, err := zttest.Start(zttest.Command{
		Name: command, Path: "bash", Args: []string{"-o", "pipefail", "-c", command}, Dir: p.Home, Stdin: stdin, Stdout: stdout, Stderr: stderr,
		Env: []string{
			"PATH=" + p.w.Bin + ":" + os.Getenv("PATH"), "HOME=" + p.Home, "BROWSER=true", "https_proxy=" + p.w.proxy,
			"ZTCTL_GATEWAY=" + LoginHost, "SSL_CERT_FILE=" + p.w.Path("ca.pem"), "ZTCTL_REQUEST_TIMEOUT=1m",
		},
	})
	p.w.Check(err)
	program := &Program{Process: process, read: make(chan struct{}), w: p.w}
	go func() { <-process.Exited(); stderr.Close() }()
	go func() {
		defer close(program.read)
		for lines := bufio.NewScanner(messages); lines.Scan(); {
			fmt.Fprintln(&program.stderr, lines.Text())
			if address := loginAddress.FindString(lines.Text()); address != "" {
				if err := p.OpenLogin(address); err != nil {
					fmt.Fprintf(&program.stderr, "(the login of %s failed: %v)\n", p.User, err)
					go process.Kill()
				}
			}
		}
	}()
	p.w.T.Cleanup(func() {
		select {
		case <-process.Exited():
		default:
			process.Kill()
		}
		if <-program.read; p.w.T.Failed() {
			p.w.T.Logf("%s ran %s: %v\n%s", p.User, command, process.Err(), &program.stderr)
		}
	})
	return program
}

// Wait waits for the program to exit, and returns its standard error.
func (p *Program) Wait() (stderr string, err error) {
	p.w.T.Helper()
	select {
	case <-p.read:
	case <-time.After(patience):
		p.w.T.Fatalf("%s is still running", p.Name())
	}
	return p.stderr.String(), p.Err()
}

// Try runs a shell command on the laptop. An error includes the standard error.
func (p *Person) Try(command string) (stdout string, err error) {
	p.w.T.Helper()
	var out bytes.Buffer
	stderr, err := p.Start(command, nil, &out).Wait()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s", command, err, stderr)
	}
	return out.String(), err
}

// Run is like Try, but the command must succeed.
func (p *Person) Run(command string) (stdout string) {
	p.w.T.Helper()
	out, err := p.Try(command)
	p.w.Check(err)
	return out
}
