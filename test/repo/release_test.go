package repo_test

import (
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func TestReleaseRejectsBadVersions(t *testing.T) {
	c := newCheckout(t)
	scripts := []string{"make release"}
	for _, version := range []string{"latest", "1.2", "1.02.0", "vv1.2.0", "1.2.0-", "1.2.0-rc.01", "1.2.0~rc1", "1.2.0+a", "1.2.0 a", "../1.2.0"} {
		scripts = append(scripts, "VERSION='"+version+"' FORMATS=chart tools/release.sh dist")
	}
	for _, script := range scripts {
		if _, stderr, err := c.try(script); err == nil || !strings.Contains(stderr, "VERSION=1.2.0") {
			t.Errorf("%s: got %v and %q, want a failure that suggests a version", script, err, stderr)
		}
	}
	c.run("test ! -e dist; test ! -e .bin")
}

func TestChartVersion(t *testing.T) {
	c := newCheckout(t)
	c.expect("grep -E '^(version|appVersion):' deploy/helm/ztmesh/Chart.yaml", "version: "+c.run("tools/version.sh"))
	c.run("VERSION=v1.2.0-rc.1 FORMATS=chart tools/release.sh dist")
	c.expect("tar -xzOf dist/ztmesh-1.2.0-rc.1.tgz ztmesh/Chart.yaml | grep -E '^(version|appVersion):'",
		"version: 1.2.0-rc.1\nappVersion: \"1.2.0-rc.1\"")
}

func TestChecksumsOmitStaleFiles(t *testing.T) {
	c := newCheckout(t)
	const verified = "cd dist; sha256sum --check SHA256SUMS | cut -d: -f1 | xargs"
	c.run(`mkdir dist; cd dist; touch notes.txt SHA256SUMS.asc
		for v in 1.2.0 1.2.0-rc.1 1.2.0-1 11.2.0; do touch ztmesh-cli{_${v}_amd64.deb,-$v-1.x86_64.rpm,_$v.oci.tar} ztmesh-$v.tgz; done`)

	c.run("VERSION=1.2.0 FORMATS=chart tools/packages.sh dist")
	c.expect(verified, "ztmesh-1.2.0.tgz ztmesh-cli-1.2.0-1.x86_64.rpm ztmesh-cli_1.2.0.oci.tar ztmesh-cli_1.2.0_amd64.deb")

	// A release also drops earlier files of its own version, because they may come from another commit.
	c.run("VERSION=1.2.0 FORMATS=chart tools/release.sh dist")
	c.expect(verified, "ztmesh-1.2.0.tgz")
	c.expect("ls -A dist | xargs", "SHA256SUMS notes.txt ztmesh-1.2.0.tgz")
}

// TestWorkflowGoVersion checks that the workflows use the newest patch release of the module's Go version.
func TestWorkflowGoVersion(t *testing.T) {
	want := "golang:" + regexp.MustCompile(`(?m)^go (\d+\.\d+)`).FindStringSubmatch(readText(t, "go.mod"))[1] + "-"
	workflows, err := filepath.Glob(".github/workflows/*.yml")
	if len(workflows) == 0 {
		t.Fatalf("found no workflows: %v", err)
	}
	for _, name := range workflows {
		if !strings.Contains(readText(t, name), want) {
			t.Errorf("%s does not use an image that starts with %s", name, want)
		}
	}
}
