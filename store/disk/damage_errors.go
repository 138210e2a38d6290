package disk

import (
	"errors"
	"fmt"
	"io"

	"golang.org/x/sys/unix"
)

var (
	// ErrDamaged means that a file's content differs from the data that was written to it.
	ErrDamaged = errors.New("damaged")
	// ErrUndecryptable means that an entry or a snapshot cannot be decrypted because it is damaged, was
	// written by another server, or was moved to a different position.
	ErrUndecryptable = errors.New("cannot be decrypted")
	// ErrUnreadable means that the data directory is damaged. The server must not vote until its data has
	// been replaced with a copy from the other servers. See Unreadable.
	ErrUnreadable = errors.New("data directory is not readable")
)

// Unreadable wraps err in ErrUnreadable if err indicates damaged data. Otherwise, it returns err unchanged.
// Missing permissions, a full disk and a newer format do not count as damage. The data is intact in those
// cases, and ErrUnreadable would cause callers to abandon the data directory.
func Unreadable(err error) error {
	if !IsDamage(err) || errors.Is(err, ErrUnreadable) {
		return err
	}
	return fmt.Errorf("%w: %w", ErrUnreadable, err)
}

// IsDamage reports whether err indicates damaged data, as opposed to missing permissions, a full disk, too
// many open files or a newer format.
func IsDamage(err error) bool {
	for _, damage := range []error{ErrDamaged, ErrUndecryptable, unix.EIO, io.EOF, io.ErrUnexpectedEOF} {
		if errors.Is(err, damage) {
			return true
		}
	}
	return false
}
