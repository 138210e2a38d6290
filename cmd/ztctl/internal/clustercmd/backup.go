package clustercmd

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newBackup() *cobra.Command {
	return &cobra.Command{
		Use:   "backup FILE",
		Short: "Back up the cluster to a file",
		Long: `backup writes the current state of the cluster to FILE, including its documents,
trust data, admins and enrolled proxies. FILE must not exist yet, and it appears
only after the backup is complete.

The backup is encrypted. To create a new cluster from it, "ztd restore" needs
the key-encryption key. The backup does not contain that key, so store the key
separately.

This command requires the admin role.`,
		Example: "  ztctl backup shop-2026-07-01.ztbackup",
		Args:    cobra.ExactArgs(1),
		RunE:    func(cmd *cobra.Command, args []string) error { return a.backup(cmd.Context(), args[0]) },
	}
}

func (a runner) backup(ctx context.Context, path string) error {
	if err := app.MustNotExist(path); err != nil {
		return err
	}
	return a.WithClient(func(c *client.Client) (err error) {
		f, err := os.CreateTemp(filepath.Dir(path), ".backup-*") // mode 0600
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, f.Close(), os.Remove(f.Name())) }()
		stream, err := c.Backup(ctx, &ztv1.BackupRequest{})
		if err != nil {
			return a.ExplainError(err)
		}
		size, err := a.receiveBackup(stream, f)
		if err != nil {
			return err
		}
		if err := f.Sync(); err != nil {
			return err
		}
		if err := os.Link(f.Name(), path); err != nil { // unlike rename, link never overwrites an existing file
			return err
		}
		a.Note("%s: %d bytes", path, size)
		return nil
	})
}

// receiveBackup copies a backup from a stream to a writer, and verifies the backup's size and checksum.
func (a runner) receiveBackup(stream ztv1.AdminService_BackupClient, to io.Writer) (size uint64, err error) {
	sum := sha256.New()
	for next := a.Now().Add(time.Second); ; {
		m, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return 0, errors.New("the backup download ended before it was complete; try again")
		case err != nil:
			return 0, a.ExplainError(err)
		}
		if _, err := io.MultiWriter(to, sum).Write(m.Chunk); err != nil {
			return 0, err
		}
		size += uint64(len(m.Chunk))
		if len(m.Sha256) > 0 {
			if m.Size != size || !bytes.Equal(m.Sha256, sum.Sum(nil)) {
				return 0, errors.New("the backup was corrupted in transit; try again")
			}
			return size, nil
		}
		if now := a.Now(); now.After(next) {
			a.Note("%d bytes received so far", size)
			next = now.Add(time.Second)
		}
	}
}
