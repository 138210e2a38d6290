package spec

import (
	"net/netip"
	"slices"
	"strconv"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// checkVaultPaths validates the Mesh's vaultPaths.
func (r *documentChecker) checkVaultPaths(list []*ztv1.VaultPath) {
	for i, v := range list {
		at := itemPath("spec.vaultPaths", i)
		if path, prefix := strings.CutSuffix(v.GetPath(), "/*"); !isCleanVaultPath(path) || !prefix && !strings.Contains(path, "/") {
			r.report(codeBadName, at+".path", "Use the form secret/shop/pay, or secret/shop/* for all secrets under a prefix.",
				"%s is not a valid Vault path", quote(v.GetPath()))
		}
		for j, entry := range v.GetHosts() {
			switch path := itemPath(at+".hosts", j); {
			case !isHostWithOptionalPort(entry):
				r.report(codeExternalHost, path, "Use a lowercase DNS name with an optional port, such as api.pay.example or api.pay.example:8443.",
					"%s is not a valid host", quote(entry))
			case slices.Contains(v.GetHosts()[:j], entry):
				r.report(codeHostTwice, path, "Remove one of the entries.", "host %s is listed twice", entry)
			}
		}
		if _, err := ParseRef(v.GetVia(), ""); v.GetVia() != "" && err != nil {
			r.report(codeReference, at+".via", "Write the gateway as namespace/name.", "%v", err)
		}
		r.checkPermittedUse(at, v)
	}
}

// checkPermittedUse validates the fields of a Vault path that a Credential must match.
func (r *documentChecker) checkPermittedUse(at string, v *ztv1.VaultPath) {
	r.requireOne(codeCredentialOne, at, true, field{"header", v.GetHeader() != nil}, field{"oauth", v.GetOauth() != nil}, field{"aws", v.GetAws() != nil})
	if h := v.GetHeader(); h != nil {
		r.checkCredentialHeader(at+".header", v.GetNamespace(), h)
	}
	if o := v.GetOauth(); o != nil {
		r.checkOAuth(at+".oauth", o)
	}
}

// VaultPathCovers reports whether an entry of the Mesh's vaultPaths applies to a namespace and the path of a secret.
func VaultPathCovers(v *ztv1.VaultPath, namespace, path string) bool {
	prefix, wild := strings.CutSuffix(v.GetPath(), "/*")
	return v.GetNamespace() == namespace && (v.GetPath() == path || wild && strings.HasPrefix(path, prefix+"/"))
}

// isCleanVaultPath reports whether a path has only segments that Vault and URLs leave unchanged, so that comparing
// two paths as text is safe.
func isCleanVaultPath(path string) bool {
	for segment := range strings.SplitSeq(path, "/") {
		if strings.Trim(segment, ".") == "" || strings.ContainsFunc(segment, func(c rune) bool {
			return c <= ' ' || c > '~' || strings.ContainsRune(`"#%*?\`, c)
		}) {
			return false
		}
	}
	return true
}

// isHostWithOptionalPort reports whether s is a DNS name, a wildcard or an IP address, with or without a port.
func isHostWithOptionalPort(s string) bool {
	if a, err := netip.ParseAddr(s); err == nil {
		return a.String() == s
	}
	if a, err := netip.ParseAddrPort(s); err == nil {
		return a.String() == s && a.Port() != 0
	}
	host, port, hasPort := strings.Cut(s, ":")
	if n, err := strconv.ParseUint(port, 10, 16); hasPort && (err != nil || n == 0 || port[0] == '0') {
		return false
	}
	name, wildcard := strings.CutPrefix(host, "*.")
	return isExternalHost(name) && (!wildcard || strings.Contains(name, "."))
}
