package accesscmd

import "testing"

func TestListenAddress(t *testing.T) {
	for text, want := range map[string]string{
		"": "127.0.0.1:0", "15432": "127.0.0.1:15432", ":15432": "127.0.0.1:15432", "localhost:15432": "127.0.0.1:15432",
		"127.0.0.2:1": "127.0.0.2:1", "[::1]:1": "[::1]:1",
		"0.0.0.0:15432": "", "[::]:15432": "", "192.0.2.1:15432": "", "db:15432": "", "70000": "",
	} {
		got, err := listenAddress(text)
		if (err == nil) != (want != "") || err == nil && got.String() != want {
			t.Errorf("--listen %q gives %v, %v; want %q", text, got, err, want)
		}
	}
}
