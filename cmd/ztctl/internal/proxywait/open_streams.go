package proxywait

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// openStreamsTexts has a sentence for each ztv1.OpenStreams.Cause. Its argument lists the ports.
var openStreamsTexts = map[string]string{
	"not-continuous": `streams that lost access stay open on %s; set "continuous: true" to end future ones, or block their caller`,
	"waiting":        `long polls that lost access stay open on %s until their responses start, and are then denied; a port with "continuous: true" ends them`,
	"tcp":            "connections from addresses that lost access stay open on %s; block their caller to end them",
	"proxy":          "streams that lost access can stay open on %s; run these proxies and their gateways with the current ztagent",
}

// printOpenStreams names the ports on which a revision does not end the streams that have lost their access.
func printOpenStreams(a *app.App, r *ztv1.WatchReceiptResponse) {
	var causes []string
	ports := map[string][]string{}
	for _, o := range r.GetOpenStreams() {
		name := o.Workload + ":" + o.Port
		if o.ExternalService != "" {
			name = "the calls from " + o.Workload + " to " + o.ExternalService
		}
		if ports[o.Cause] == nil {
			causes = append(causes, o.Cause)
		}
		ports[o.Cause] = append(ports[o.Cause], app.Printable(name))
	}
	for _, cause := range causes {
		fmt.Fprintf(a.Out, cmp.Or(openStreamsTexts[cause], "streams that lost access stay open on %s")+"\n", strings.Join(ports[cause], ", "))
	}
	if r.GetOpenStreamsOmitted() > 0 {
		fmt.Fprintf(a.Out, "streams also stay open on %s; \"ztctl receipt %d --all\" lists those in the namespaces that you may read\n",
			phrase.Count(int(r.OpenStreamsOmitted), "other port", "other ports"), r.Revision)
	}
}
