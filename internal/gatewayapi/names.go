package gatewayapi

import (
	"crypto/sha256"
	"fmt"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/identity/names"
)

// ControllerName is the controllerName of the GatewayClasses that ztmesh implements.
const ControllerName gwv1.GatewayController = "ztmesh.dev/gateway"

// The gateway controller sets the label ManagerLabel to Manager on the objects and the pods that it creates.
const (
	ManagerLabel = "app.kubernetes.io/managed-by"
	Manager      = "ztd-gateway-controller"
)

// IsManaged reports whether an object has the gateway controller's label.
func IsManaged(o metav1.Object) bool { return o.GetLabels()[ManagerLabel] == Manager }

// ResourceName returns the name of a Gateway's Deployment, Service and service account.
func ResourceName(gateway string) string {
	if gateway[0] <= '9' { // the name of a Service must start with a letter
		return hashedLabel("gateway-"+gateway, gateway)
	}
	return label(gateway + "-ztmesh")
}

// label returns a DNS label for the name of an object, which can be longer and can have dots.
func label(name string) string {
	if names.Label(name) {
		return name
	}
	return hashedLabel(name, name)
}

// hashedLabel returns a DNS label that starts like a name and ends with a hash of the given values.
func hashedLabel(name string, values ...any) string {
	sum := sha256.Sum256(fmt.Appendln(nil, values...))
	return fmt.Sprintf("%.52s-%x", strings.ReplaceAll(name, ".", "-"), sum[:5])
}
