//go:build system

// Package software_test runs third-party software first without the mesh and then through it, and checks that
// the output is the same.
//
// Each application has a directory in testdata. The "serve" script there starts the application, and the
// "use" program performs typical user actions and prints the results. The "clients" directory contains HTTP
// clients that all call the same application. Each program uses the same host names and ports in both runs.
// TestBehindLogin also runs two of the applications behind a gateway.
package software_test

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// application describes what a workload serves.
type application struct {
	name     string
	port     uint32   // the port that the application listens on
	tcp      bool     // whether the protocol is TCP instead of HTTP
	greets   bool     // TCP only: whether the server sends data first
	sockets  bool     // HTTP only: whether the application uses WebSockets
	programs []string // the executables that must be installed
	fails    bool     // its clients request errors, which "ztctl why" may report
}

var applications = []application{
	{name: "wordpress", port: 8080, programs: []string{"nginx", "php-fpm*", "mariadbd"}},
	{name: "django", port: 8000, programs: []string{"gunicorn", "django"}},
	{name: "s3", port: 7070, programs: []string{"minio"}},
	{name: "jupyter", port: 8888, sockets: true, programs: []string{"jupyter-notebook"}},
	{name: "registry", port: 5000, programs: []string{"docker-registry", "skopeo"}},
	{name: "tomcat", port: 8080, programs: []string{"catalina.sh"}},
	{name: "dav", port: 8080, programs: []string{"apache2", "svn"}},
	{name: "git", port: 8080, programs: []string{"nginx", "fcgiwrap", "git"}},
	{name: "postgres", port: 5432, tcp: true, programs: []string{"postgres", "pgbouncer", "psql"}},
	{name: "mariadb", port: 3306, tcp: true, greets: true, programs: []string{"mariadbd", "mariadb"}},
	{name: "redis", port: 6379, tcp: true, programs: []string{"redis-server", "redis-cli"}},
	{name: "rabbitmq", port: 5672, tcp: true, programs: []string{"rabbitmq-server"}},
}

// TestApplications runs typical user actions against each application.
func TestApplications(t *testing.T) {
	w := newWorld(t, applications)
	for _, a := range applications {
		t.Run(a.name, func(t *testing.T) {
			need(t, a.programs...)
			app := w.boxes[a.name]
			app.serve(t)
			w.compare(t, a, filepath.Join("testdata", a.name), "use")
		})
	}
}

// world is a mesh with several applications and one workload that calls them all.
type world struct {
	*mesh.Mesh
	user  *mesh.Instance
	boxes map[string]*box
}

func newWorld(t *testing.T, apps []application) *world {
	t.Helper()
	w := &world{Mesh: mesh.New(t, mesh.Config{}), boxes: map[string]*box{}}
	var docs strings.Builder
	var calls []string
	for _, a := range apps {
		b := newBox(t, w.Loopback(), a)
		w.boxes[a.name] = b
		protocol := "protocol: http"
		if a.tcp {
			calls = append(calls, fmt.Sprintf("{service: %s, localPort: %d}", a.name, a.port))
			protocol = fmt.Sprintf("protocol: tcp, serverFirst: %t", a.greets)
		}
		if a.sockets {
			protocol += ", upgrades: [websocket]"
			fmt.Fprintf(&docs, granting, a.name+"-sockets", a.name, ", upgrades: [websocket]")
		}
		fmt.Fprintf(&docs, serving, a.name, a.port, b.at(), protocol)
		fmt.Fprintf(&docs, granting, a.name, a.name, "")
	}
	user := ""
	if calls != nil {
		user = "tcpCalls: [" + strings.Join(calls, ", ") + "]"
	}
	w.Submit(fmt.Sprintf(calling, user) + docs.String())
	w.user = w.Run("shop/user")
	return w
}

const calling = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: user}
spec: {%s}
`

const serving = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: %s}
spec:
  serves: [{name: main, port: %d, target: "%s", %s}]
`

const granting = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: %s}
spec: {from: {workloads: [user]}, to: {services: [%s]%s}}
`

// compare runs a program that calls an application, first without the mesh and then through it, and compares
// the output.
func (w *world) compare(t *testing.T, a application, source, program string) {
	t.Helper()
	b := w.boxes[a.name]
	direct := b.run(t, b.address, 1, source, program)
	if !b.meshed {
		w.Run("shop/" + a.name)
		w.reachable(t, a)
		b.meshed = true
	}
	through := b.run(t, w.user.Address, 2, source, program)
	w.checkWhy(t, a)
	if diff := cmp.Diff(direct, through); diff != "" {
		t.Errorf("%s %s prints something else through the mesh (- without the mesh, + through it):\n%s", a.name, program, diff)
	}
	t.Logf("the output without the mesh:\n%s", direct)
}

// reachable waits until the user's proxy considers the application healthy.
func (w *world) reachable(t *testing.T, a application) {
	cluster := xds.ClusterName("shop/"+a.name, "main")
	w.Until(a.name+" can be called", func() bool {
		clusters, err := w.user.Get(t.Context(), "/clusters")
		if err != nil {
			return false
		}
		for line := range strings.Lines(clusters) {
			if strings.HasPrefix(line, cluster+"::127.") && strings.HasSuffix(line, "::health_flags::healthy\n") {
				return true
			}
		}
		return false
	})
}

// packages maps a program to its Debian package if the names differ.
var packages = map[string]string{
	"mariadbd": "mariadb-server", "mariadb": "mariadb-client", "php-fpm*": "php-fpm", "nginx": "nginx-light",
	"postgres": "postgresql", "psql": "postgresql-client", "redis-cli": "redis-tools",
	"catalina.sh": "tomcat10 tomcat10-examples", "svn": "libapache2-mod-svn subversion", "node": "nodejs", "java": "default-jdk-headless", "ab": "apache2-utils",
}

// need fails the test with installation instructions if a program is missing. A name may contain * in place
// of a version number.
func need(t *testing.T, programs ...string) {
	t.Helper()
	for _, p := range programs {
		found := false
		for _, dir := range append(filepath.SplitList(path()), made) {
			files, err := filepath.Glob(filepath.Join(dir, p))
			check(t, err)
			found = found || files != nil
		}
		switch name, named := packages[p]; {
		case found:
		case p == "django" || p == "minio":
			t.Fatalf("%s is missing: run make test-part PART=software, which installs it", p)
		case named:
			t.Fatalf("%s is missing: apt-get install %s", p, name)
		default:
			t.Fatalf("%s is missing: apt-get install %s", p, p)
		}
	}
}
