package phrase_test

import (
	"fmt"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

func Example() {
	fmt.Println(phrase.Count(0, "proxy", "proxies"), phrase.Count(1, "proxy", "proxies"))
	fmt.Println(phrase.List([]string{"a", "b"}, 2))
	fmt.Println(phrase.List([]string{"a", "b", "c"}, 2))
	fmt.Println(phrase.Truncate("für", 4, "..."), phrase.Truncate("für", 2, "..."))
	// Output:
	// 0 proxies 1 proxy
	// a, b
	// a, b and 1 more
	// für f...
}
