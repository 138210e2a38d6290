package xds_test

import (
	"encoding/base64"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	lua "github.com/yuin/gopher-lua"
)

// requestHarness runs gateway_login_request_csrf.lua on a GET request. It returns the Cookie header and the login token that
// the next filter would see, or raises an error if the script responds.
const requestHarness = `
metadata, route = {}, ""
function run(...)
  local values = {cookie = {...}, [":authority"] = {"wiki.example"}, [":method"] = {"GET"}}
  local headers = {}
  function headers:get(name) return values[name] and table.concat(values[name], ",") end
  function headers:getNumValues(name) return #values[name] end
  function headers:getAtIndex(name, i) return values[name][i + 1] end
  function headers:replace(name, value) values[name] = {value} end
  function headers:remove(name) values[name] = nil end
  headers.add = headers.replace
  local host = {metadata = function() return {get = function(_, key) return metadata[key] end} end}
  local info = {dynamicMetadata = function() return {set = function(_, _, key, value) _G[key] = value end} end, routeName = function() return route end}
  envoy_on_request({
    headers = function() return headers end, virtualHost = function() return host end, streamInfo = function() return info end,
    respond = function() error("the script failed") end,
  })
  return table.concat(values.cookie or {}, ";"), headers:get("x-ztmesh-user") or ""
end`

// TestLoginScopes checks which tokens a route of the namespace "wiki" receives, and where the script finds a wildcard's needs.
func TestLoginScopes(t *testing.T) {
	script, err := os.ReadFile("gateway_login_request_csrf.lua")
	check(t, err)
	run := func(metadata, claims string) (passes bool, needs string) {
		vm := lua.NewState()
		defer vm.Close()
		token := "e30." + base64.RawURLEncoding.EncodeToString([]byte(`{"aud":"edge/public/wiki.example","exp":99999999999,"zt_seq":1,"zt_uid":"u"`+claims+"}")) + ".c2ln"
		check(t, vm.DoString(fmt.Sprintf("local audience, ended_list = 'edge/public/', ''\n%s%s\nmetadata, route = {%s}, 'wiki/r'\nreturn run('__Host-zt=%s')", script, requestHarness, metadata, token)))
		return vm.ToString(-1) == token, lua.LVAsString(vm.GetGlobal("needs"))
	}
	const wiki, bank, wildcard = `,"zt_ns":"wiki"`, `,"zt_ns":"bank"`, `,"zt_wild":true`
	for metadata, want := range map[string][]string{
		"":                  {"", wiki, wiki + wildcard, bank},
		"scope = 'by host'": {"", wiki, wiki + wildcard, bank},
		"scope = 'by host', ['scope/wiki.example'] = 'covered'":  {"", wiki, wiki + wildcard},
		"scope = 'by host', ['scope/wiki.example'] = 'wildcard'": {wiki, wiki + wildcard},
		"scope = 'wildcard'": {wiki, wiki + wildcard},
	} {
		for _, claims := range []string{"", wiki, wiki + wildcard, bank, bank + wildcard, `,"nested":{"zt_ns":"wiki"}` + bank + wildcard} {
			if got, _ := run(metadata, claims); got != slices.Contains(want, claims) {
				t.Errorf("with the metadata {%s}, a token with %q passes: %t", metadata, claims, got)
			}
		}
	}
	for metadata, want := range map[string]string{
		"['/*'] = 'c1'": "c1", "['/*'] = 'c1', ['/**.example'] = 'c2'": "c2", "['/*.example'] = '', ['/**.example'] = 'c2'": "", "['/wiki.example'] = 'c3', ['/*'] = 'c1'": "c3",
	} {
		if _, got := run("scope = 'wildcard', "+metadata, wiki); got != want {
			t.Errorf("with the metadata {%s}, got the needs %q, want %q", metadata, got, want)
		}
	}
}

// FuzzLoginCookies checks that the script hides every login cookie, keeps all others, and finds the valid token.
func FuzzLoginCookies(f *testing.F) {
	token := "e30." + base64.RawURLEncoding.EncodeToString([]byte(`{"aud":"edge/public/wiki.example","exp":99999999999,"zt_seq":1,"zt_uid":"u"}`)) + ".c2ln"
	for _, seed := range [][2]string{
		{"a=1; __Host-zt=TOKEN; b=2", ""},
		{"a=1,2", "__Host-zt=TOKEN"},
		{"a=1, __Host-zt=TOKEN", "b"},
		{"__host-ZT=TOKEN", " ;;\t"},
		{"__Host-zt=a.b.c;__Host-zt=TOKEN", "__Host-zt-seed=1"},
		{`a="__Host-zt=TOKEN"`, "__Host-z;t"},
		{"__Host-zt", "__Host-zt=e30.e3t7XA.a"},
		{"a=1", "b=2"},
		{"__Host-zt-lost=xxx; a=1", "__Host-zt=TOKEN"},
		{"__Host-zt=" + token[:20], "__Host-zt-2=" + token[20:]},
		{"__Host-zt-2=stale; __Host-zt=TOKEN", "a=1"},
	} {
		f.Add(seed[0], seed[1])
	}
	script, err := os.ReadFile("gateway_login_request_csrf.lua")
	check(f, err)
	vm := lua.NewState()
	check(f, vm.DoString(fmt.Sprintf("local audience, ended_list = 'edge/public/', ''\n%s%s", script, requestHarness)))
	cookies := func(header string) (out []string) {
		for c := range strings.SplitSeq(header, ";") {
			if c = strings.TrimLeft(c, " \t"); c != "" {
				out = append(out, c)
			}
		}
		return out
	}
	f.Fuzz(func(t *testing.T, first, second string) {
		// Unlike LuaJIT, gopher-lua reads strings as UTF-8 when it changes their case.
		ascii := func(r rune) rune { return r & 0x7f }
		first, second = strings.ReplaceAll(strings.Map(ascii, first), "TOKEN", token), strings.ReplaceAll(strings.Map(ascii, second), "TOKEN", token)
		check(t, vm.CallByParam(lua.P{Fn: vm.GetGlobal("run"), NRet: 2, Protect: true}, lua.LString(first), lua.LString(second)))
		kept, user := cookies(vm.ToString(-2)), vm.ToString(-1)
		vm.Pop(2)

		sent := cookies(first + ";" + second)
		logins := slices.DeleteFunc(slices.Clone(sent), func(c string) bool { return !strings.HasPrefix(c, "__Host-zt=") })
		rest := ""
		for _, c := range sent {
			if value, ok := strings.CutPrefix(c, "__Host-zt-2="); ok {
				rest = value
			}
		}
		for i, c := range logins {
			if strings.Count(c, ".") < 2 {
				logins[i] += rest
			}
		}
		if want := slices.DeleteFunc(sent, func(c string) bool { return strings.Contains(strings.ToLower(c), "__host-zt") }); !slices.Equal(kept, want) {
			t.Errorf("kept %q, want %q", kept, want)
		}
		if user != "" && !slices.Contains(logins, "__Host-zt="+user) || user == "" && slices.Contains(logins[:min(4, len(logins))], "__Host-zt="+token) {
			t.Errorf("the token is %q, and the login cookies are %q", user, logins)
		}
	})
}
