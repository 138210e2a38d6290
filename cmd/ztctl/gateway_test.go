package main

import (
	"errors"
	"strings"
	"testing"
)

func TestReadCode(t *testing.T) {
	long := strings.Repeat("a", 6000)
	if code, err := readCode(strings.NewReader("\r " + long + "x\x7f\r")); code != long || err != nil {
		t.Errorf("got %d bytes and %v, want the code without the erased character", len(code), err)
	}
	if _, err := readCode(strings.NewReader("abc\x03")); !errors.Is(err, errInterrupted) {
		t.Errorf("Ctrl-C gives %v", err)
	}
}
