package typo

import "testing"

func TestNearest(t *testing.T) {
	names := []string{"data-dir", "dead-after", "kek", "ZTD_DATA_DIR"}
	for given, want := range map[string]string{
		"data_dir": "data-dir", "DataDir": "data-dir", "data-dri": "data-dir", "ZTD_DATADIR": "ZTD_DATA_DIR",
		"dead-aftr": "dead-after", "kekk": "kek", "zone": "", "": "",
	} {
		if got := Nearest(given, names); got != want {
			t.Errorf("Nearest(%q) = %q, want %q", given, got, want)
		}
	}
}
