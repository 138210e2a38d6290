package nodeclient

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// Instance holds the ID and node key of an enrolling instance. Both values stay the same across enrollment
// attempts, so that an attempt with an unknown outcome can safely be repeated.
type Instance struct {
	ID  string
	Key identity.PrivateKey
}

// pendingFile is the on-disk record of an enrollment in progress.
type pendingFile struct {
	Instance string `json:"instance"`
	Workload string `json:"workload"`
	Key      string `json:"key"` // PEM
}

// PendingInstance returns the instance recorded in the pending enrollment file at path. If the file does not
// exist or belongs to another workload, it generates a new instance and writes it to the file. The caller
// must remove the file once enrollment is complete.
func PendingInstance(path, workload string) (Instance, error) {
	raw, err := os.ReadFile(path)
	if err == nil {
		var f pendingFile
		if err := json.Unmarshal(raw, &f); err != nil { // omit err, which may quote the key
			return Instance{}, fmt.Errorf("%s is corrupt; remove it to enroll as a new instance", path)
		}
		if f.Workload == workload {
			key, err := identity.ParseKey([]byte(f.Key))
			if err != nil {
				return Instance{}, fmt.Errorf("%s: %w", path, err)
			}
			return Instance{f.Instance, key}, nil
		}
	} else if !errors.Is(err, fs.ErrNotExist) {
		return Instance{}, err
	}
	key, err := identity.NewKey()
	if err != nil {
		return Instance{}, err
	}
	pem, err := key.PEM()
	if err != nil {
		return Instance{}, err
	}
	i := Instance{ID: identity.NewID(), Key: key}
	if raw, err = json.Marshal(pendingFile{i.ID, workload, string(pem.Reveal())}); err != nil {
		return Instance{}, err
	}
	return i, privatefile.Write(path, raw)
}
