package activity

import (
	"testing"
	"time"
)

// TestReleasedFile reads the time of the last complete delivery, which a gateway of release c678d4a8 saved.
func TestReleasedFile(t *testing.T) {
	r := New(Config{File: "../../testdata/c678d4a8/people-delivered", Now: time.Now})
	if want := time.Date(2027, 1, 4, 11, 35, 44, 580587738, time.UTC); !r.resumed.Equal(want) {
		t.Errorf("the gap starts at %v, want %v", r.resumed, want)
	}
}
