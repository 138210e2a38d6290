package disk

import (
	"errors"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/identity/atrest"
)

// TestMovedEntries checks that an entry cannot be decrypted after it was moved or changed.
func TestMovedEntries(t *testing.T) {
	cipher, err := atrest.NewDataKeys("", "shop.example", "", atrest.NewKEK())
	if err != nil {
		t.Fatal(err)
	}
	e := raft.Log{Index: 7, Term: 3, Type: raft.LogCommand, Data: []byte("x"), Extensions: []byte("e")}
	encrypted, _ := encryptEntry(cipher, &e, []byte("before"))
	for name, move := range map[string]func(*raft.Log){
		"index": func(l *raft.Log) { l.Index++ }, "term": func(l *raft.Log) { l.Term++ },
		"type":       func(l *raft.Log) { l.Type = raft.LogConfiguration },
		"extensions": func(l *raft.Log) { l.Extensions = []byte("f") }, "data": func(l *raft.Log) { l.Data = e.Data },
	} {
		moved := encrypted
		move(&moved)
		if err := decryptEntry(cipher, &moved); !errors.Is(err, ErrUndecryptable) {
			t.Errorf("with another %s: got %v, want ErrUndecryptable", name, err)
		}
	}
	if err := decryptEntry(cipher, &encrypted); err != nil || string(encrypted.Data) != "x" {
		t.Errorf("the unchanged entry: got %q, %v", encrypted.Data, err)
	}
}
