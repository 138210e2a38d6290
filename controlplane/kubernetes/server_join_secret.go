package kubernetes

import (
	"context"
	"encoding/base64"
	"errors"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Servers that run in pods join the cluster through a Secret in their namespace. A server without data adds
// its host name as a key with an empty value, and the leader fills in a single-use join token. As a result,
// the Secret never stores a reusable credential.
const (
	joinSecret = "ztd-join"
	// foundedKey is the key in the join Secret that the leader sets once the mesh exists. The first server
	// pod normally creates the mesh when it starts without data. If this key is set, that pod joins the
	// existing mesh instead, so that the loss of its volume does not create a second mesh.
	foundedKey = "_trust-domain"
)

// Joining provides access to the Secret through which server pods request join tokens.
type Joining struct{ secrets dynamic.ResourceInterface }

// OpenJoining returns a Joining for the Secret in this pod's namespace.
func OpenJoining() (Joining, error) {
	client, namespace, err := Source{}.connect()
	if err != nil {
		return Joining{}, err
	}
	return Joining{dynamic.New(client).Resource(secretsResource).Namespace(namespace)}, nil
}

// Founded reports whether a mesh already exists for this server to join.
func (j Joining) Founded(ctx context.Context) (bool, error) {
	domain, err := j.get(ctx, foundedKey)
	return domain != "", err
}

// Token requests a join token for a server and waits for the leader to provide the token. The host parameter
// is the name at which the server will be reachable.
func (j Joining) Token(ctx context.Context, host string) (string, error) {
	err := j.set(ctx, host, []byte{})
	for token := ""; err == nil; {
		if err = wait.Sleep(ctx, 500*time.Millisecond); err == nil {
			token, err = j.get(ctx, host)
		}
		if token != "" {
			return token, j.set(ctx, host, nil)
		}
	}
	return "", err
}

func (j Joining) get(ctx context.Context, key string) (string, error) {
	object, err := j.secrets.Get(ctx, joinSecret, metav1.GetOptions{})
	if err != nil {
		return "", err
	}
	secret, err := reduce[secretObject](object)
	if err != nil {
		return "", err
	}
	value, err := base64.StdEncoding.DecodeString(secret.Data[key])
	return string(value), err
}

// set sets a key in the Secret. A nil value removes the key.
func (j Joining) set(ctx context.Context, key string, value []byte) error {
	return patch(ctx, j.secrets, joinSecret, types.MergePatchType, map[string]any{"data": map[string][]byte{key: value}})
}

// admitServers issues a join token to one of the server pods that have requested a token through the join
// Secret. One token per call is enough, because writing the token changes the Secret, and the change triggers
// the next call.
func (c *cluster) admitServers(ctx context.Context, api API) error {
	if c.joining == nil {
		return nil
	}
	secret := c.joining.get(c.namespace, joinSecret)
	if secret == nil {
		return nil
	}
	fill := func(key, value string) error { // fails if the Secret has changed in the meantime
		return patch(ctx, c.client.Resource(secretsResource).Namespace(c.namespace), joinSecret, types.MergePatchType, map[string]any{
			"metadata": map[string]string{"resourceVersion": secret.ResourceVersion}, "data": map[string][]byte{key: []byte(value)},
		})
	}
	if secret.Data[foundedKey] == "" {
		return fill(foundedKey, c.cfg.Log.State().TrustDomain())
	}
	var errs []error
	for host, value := range secret.Data {
		if value != "" {
			continue
		}
		token, err := api.TokenForServer(ctx, c.name, host)
		if err == nil {
			return fill(host, token)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}
