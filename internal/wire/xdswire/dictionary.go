package xdswire

import (
	_ "embed"
	"fmt"
	"hash/crc32"
	"sync"
)

// typicalResources is the content of the built-in dictionary. Most of a resource's bytes are the same in every mesh, such as type
// URLs, log formats and scripts. An outdated dictionary only makes the patches longer. TestFirstResponsesAreShort in package
// reconcile checks their size and regenerates the file.
//
//go:embed dictionary.bin
var typicalResources []byte

// A dictionary holds bytes that the server and the agent both have, with the indexes that only the server needs.
type dictionary struct {
	data           []byte
	windows, words index
}

var (
	// dictionaryName returns the value in Header by which an agent announces its dictionary. A server that has another one uses none.
	dictionaryName = sync.OnceValue(func() string { return fmt.Sprintf("dictionary-%08x", crc32.Checksum(typicalResources, castagnoli)) })
	builtIn        = sync.OnceValue(func() *dictionary { return newDictionary(typicalResources) })
	noDictionary   = newDictionary(nil)
)

func newDictionary(data []byte) *dictionary {
	d := &dictionary{data: data}
	d.windows.addWindows(data, 0, len(data))
	d.words.reset(data, len(data)/8)
	for i := len(data) - word; i >= 0; i-- {
		d.words.add(hashWord(data[i:]), i)
	}
	return d
}

// Train returns the content of a dictionary for some encoded resources. It omits those that are much like an earlier one.
func Train(samples [][]byte) []byte {
	d := noDictionary
	for _, sample := range samples {
		if len(newPatch(sample, nil, d)) > 64+len(sample)/64 {
			d = newDictionary(append(d.data, sample...))
		}
	}
	return d.data
}
