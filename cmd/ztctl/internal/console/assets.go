package console

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"embed"
	"fmt"
	"io/fs"
	"net/http"
	"path"
	"strconv"
	"strings"
	"sync"
	"time"
)

//go:embed assets
var embedded embed.FS

// contentTypes lists the types of the console's files. Package mime is not used, because it reads the operating
// system's tables, and a wrong entry there would make the browser reject the scripts.
var contentTypes = map[string]string{
	".css": "text/css; charset=utf-8", ".html": "text/html; charset=utf-8", ".ico": "image/x-icon",
	".js": "text/javascript; charset=utf-8", ".json": "application/json", ".map": "application/json", ".png": "image/png",
	".svg": "image/svg+xml", ".txt": "text/plain; charset=utf-8", ".woff2": "font/woff2",
}

// assets serves the console's files.
type assets struct {
	files   fs.FS
	gzipped sync.Map // the compressed content for each hash
}

func newAssets(files fs.FS) *assets {
	if files == nil {
		files, _ = fs.Sub(embedded, "assets") // fails only for an invalid name
	}
	return &assets{files: files}
}

func (a *assets) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		errReadOnly.write(w)
		return
	}
	name := strings.TrimPrefix(path.Clean(r.URL.Path), "/")
	content, err := fs.ReadFile(a.files, name)
	// The page interprets all other paths itself. A missing script or image must remain an error.
	if contentTypes[path.Ext(name)] == "" || err != nil && r.Header.Get("Sec-Fetch-Mode") == "navigate" {
		name = "index.html"
		content, err = fs.ReadFile(a.files, name)
	}
	if err != nil {
		notFound("reload the page", "the console has no file %q", name).write(w)
		return
	}
	tag := fmt.Sprintf("%.16x", sha256.Sum256(content))
	if acceptsGzip(r) && path.Ext(name) != ".woff2" { // fonts are already compressed
		content, tag = a.compress(tag, content), tag+"-gzip"
		w.Header().Set("Content-Encoding", "gzip")
	}
	w.Header().Set("Content-Type", contentTypes[path.Ext(name)])
	w.Header().Set("Cache-Control", "no-cache") // another version of ztctl may use this port next
	w.Header().Set("Vary", "Accept-Encoding")
	w.Header().Set("ETag", strconv.Quote(tag))
	http.ServeContent(w, r, name, time.Time{}, bytes.NewReader(content))
}

func (a *assets) compress(hash string, content []byte) []byte {
	if known, ok := a.gzipped.Load(hash); ok {
		return known.([]byte)
	}
	var b bytes.Buffer
	z := gzip.NewWriter(&b)
	_, _ = z.Write(content) // writes to a buffer do not fail
	z.Close()
	a.gzipped.Store(hash, b.Bytes())
	return b.Bytes()
}

func acceptsGzip(r *http.Request) bool {
	for coding := range strings.SplitSeq(r.Header.Get("Accept-Encoding"), ",") {
		if name, weight, _ := strings.Cut(strings.ReplaceAll(coding, " ", ""), ";q="); name == "gzip" {
			q, err := strconv.ParseFloat(weight, 64)
			return err != nil || q > 0
		}
	}
	return false
}

// compressed compresses the responses of h. The map of a large mesh shrinks to a small fraction of its size, which
// matters if the port is forwarded over a network.
func compressed(h http.Handler) http.Handler {
	writers := sync.Pool{New: func() any {
		z, _ := gzip.NewWriterLevel(nil, gzip.BestSpeed) // fails only for an invalid level
		return z
	}}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !acceptsGzip(r) {
			h.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Content-Encoding", "gzip")
		z := writers.Get().(*gzip.Writer)
		defer writers.Put(z)
		z.Reset(w)
		defer z.Close()
		h.ServeHTTP(gzipResponse{w, z}, r)
	})
}

type gzipResponse struct {
	http.ResponseWriter
	z *gzip.Writer
}

func (g gzipResponse) Write(b []byte) (int, error) { return g.z.Write(b) }
