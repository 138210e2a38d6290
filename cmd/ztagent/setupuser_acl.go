package main

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"
)

// These are the permission bits of an ACL entry.
const (
	mayRead   = 4
	mayWrite  = 2
	maySearch = 1
)

// isOwner reports whether path exists and belongs to the user with the given UID.
func isOwner(uid int, path string) bool {
	var st syscall.Stat_t
	return syscall.Stat(path, &st) == nil && int(st.Uid) == uid
}

// share grants the user "to" a permission on path, and the permission to search the path's parent directories.
// It changes only files and directories that belong to the user "from". It uses ACLs instead of changing the
// owner, because several instances may share one credential.
func share(path string, permission uint16, from, to int) error {
	if !filepath.IsAbs(path) {
		return nil
	}
	if isOwner(from, path) {
		err := addToACL(path, permission, to)
		if errors.Is(err, unix.ENOTSUP) && permission == mayRead { // the file system has no ACLs
			err = os.Chown(path, to, -1)
		}
		if err != nil {
			return fmt.Errorf("give user %d access to %s: %w", to, path, err)
		}
	}
	if parent := filepath.Dir(path); parent != path {
		return share(parent, maySearch, from, to)
	}
	return nil
}

// An aclEntry is an entry of a POSIX ACL in the kernel's encoding (linux/posix_acl_xattr.h).
type aclEntry struct {
	Tag, Permission uint16
	ID              uint32
}

const (
	aclAttribute = "system.posix_acl_access"
	aclVersion   = 2
	aclNoID      = math.MaxUint32

	// The values of aclEntry.Tag, in the order that the kernel requires.
	aclOwner, aclUser, aclGroup, aclMask, aclOther = 0x01, 0x02, 0x04, 0x10, 0x20
)

// addToACL adds a permission for one user to a file's ACL. It does not write an unchanged ACL.
func addToACL(path string, permission uint16, uid int) error {
	before, err := readACL(path)
	if err != nil {
		return err
	}
	acl := slices.Clone(before)
	entry := func(tag uint16, id uint32) *aclEntry {
		if i := slices.IndexFunc(acl, func(e aclEntry) bool { return e.Tag == tag && e.ID == id }); i >= 0 {
			return &acl[i]
		}
		acl = append(acl, aclEntry{tag, 0, id})
		return &acl[len(acl)-1]
	}
	if everybody := entry(aclOther, aclNoID).Permission & entry(aclGroup, aclNoID).Permission; everybody&permission == permission {
		return nil
	}
	mask := entry(aclGroup, aclNoID).Permission // without a mask entry, the group's permission is not limited
	if slices.ContainsFunc(acl, func(e aclEntry) bool { return e.Tag == aclMask }) {
		mask = entry(aclMask, aclNoID).Permission
	}
	entry(aclUser, uint32(uid)).Permission |= permission
	entry(aclMask, aclNoID).Permission = mask | permission
	slices.SortFunc(acl, func(a, b aclEntry) int { return cmp.Or(cmp.Compare(a.Tag, b.Tag), cmp.Compare(a.ID, b.ID)) })
	if slices.Equal(acl, before) {
		return nil
	}
	raw, err := binary.Append(binary.LittleEndian.AppendUint32(nil, aclVersion), binary.LittleEndian, acl)
	if err != nil {
		return err
	}
	return unix.Setxattr(path, aclAttribute, raw, 0)
}

// readACL returns a file's ACL. For a file without an ACL, it returns the ACL that equals the file's mode.
func readACL(path string) ([]aclEntry, error) {
	const header, entrySize = 4, 8
	raw := make([]byte, 64<<10) // the maximum size of an extended attribute
	if n, err := unix.Getxattr(path, aclAttribute, raw); err == nil && n > header {
		acl := make([]aclEntry, (n-header)/entrySize)
		_, err := binary.Decode(raw[header:n], binary.LittleEndian, acl)
		return acl, err
	}
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	mode := uint16(info.Mode().Perm())
	return []aclEntry{{aclOwner, mode >> 6, aclNoID}, {aclGroup, mode >> 3 & 7, aclNoID}, {aclOther, mode & 7, aclNoID}}, nil
}

// handOver gives a data directory that belongs to the user "from" to the user "to". It changes the directory
// last, so that an interrupted call can be repeated.
func handOver(dir string, from, to int) error {
	if !isOwner(from, dir) {
		return nil
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer root.Close()
	entries, err := fs.ReadDir(root.FS(), ".")
	if err != nil {
		return err
	}
	for _, e := range entries {
		if info, err := e.Info(); err == nil && !e.IsDir() && int(info.Sys().(*syscall.Stat_t).Uid) == from {
			if err := root.Lchown(e.Name(), to, -1); err != nil {
				return err
			}
		}
	}
	return root.Lchown(".", to, -1)
}
