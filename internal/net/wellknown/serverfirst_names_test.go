package wellknown

import "testing"

func TestLikelyServerFirst(t *testing.T) {
	for _, test := range []struct {
		port uint32
		name string
		want bool
	}{
		{4222, "client", true},
		{6222, "cluster", true},
		{13306, "tcp-MySQL", true},
		{9104, "mysql-metrics", false},
		{5432, "postgres", false},
		{8080, "gnats", false},
	} {
		if got := LikelyServerFirst(test.port, test.name); got != test.want {
			t.Errorf("LikelyServerFirst(%d, %q) = %v, want %v", test.port, test.name, got, test.want)
		}
	}
}
