package inject

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
)

const (
	// resourcesAnnotation is the pod annotation that overrides Sidecar.Resources.
	resourcesAnnotation = "ztmesh.dev/resources"
	defaultResources    = `{"requests": {"cpu": "20m", "memory": "64Mi"}, "limits": {"memory": "512Mi"}}`
)

// ParseResources parses a value in the format of Sidecar.Resources.
func ParseResources(text string) (out corev1.ResourceRequirements, err error) {
	decoder := json.NewDecoder(strings.NewReader(cmp.Or(text, defaultResources)))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&out); err != nil {
		return out, fmt.Errorf("%w; expected JSON such as %s", err, defaultResources)
	}
	return out, nil
}

// If a pod's own containers have CPU limits, the sidecar's limit is half of their sum, within these bounds in
// millicores. The upper bound is lower for a Guaranteed pod, because that pod reserves its whole limit.
const (
	minSidecarCPU           = 200
	maxSidecarCPU           = 2000
	maxGuaranteedSidecarCPU = 1000
)

// computeResources are the resources that determine a pod's QoS class.
var computeResources = []corev1.ResourceName{corev1.ResourceCPU, corev1.ResourceMemory}

// resourcesFor returns the resources of the containers that are added to a pod. The server's setting applies to pods
// of every kind, so resourcesFor adapts the setting to the pod and its namespace. The values in a pod's annotation
// are never changed.
func (in *injection) resourcesFor(p *corev1.Pod) (corev1.ResourceRequirements, error) {
	annotation := p.Annotations[resourcesAnnotation]
	configured, err := ParseResources(cmp.Or(annotation, in.Resources))
	if err != nil {
		return configured, fmt.Errorf("invalid annotation %s: %w", resourcesAnnotation, err)
	}
	guaranteed := isGuaranteed(p)
	if annotation != "" && !guaranteed {
		return configured, nil
	}
	out := *configured.DeepCopy()
	if out.Requests == nil {
		out.Requests = corev1.ResourceList{}
	}
	if out.Limits == nil {
		out.Limits = corev1.ResourceList{}
	}
	for _, name := range computeResources {
		request, hasRequest := configured.Requests[name]
		limit, hasLimit := configured.Limits[name]
		if annotation != "" && (hasRequest || hasLimit) {
			if !hasLimit {
				out.Limits[name] = request
			} else if !hasRequest {
				out.Requests[name] = limit
			} else if request.Cmp(limit) != 0 {
				in.Warnings = append(in.Warnings, fmt.Sprintf("the pod loses the QoS class Guaranteed, because the %s request and limit in its annotation %s differ", name, resourcesAnnotation))
			}
			continue
		}
		if chosen, ok := in.limitFor(p, name, configured, guaranteed); ok {
			out.Limits[name] = chosen
			if guaranteed {
				out.Requests[name] = chosen
			}
		}
		in.allowed(p, name).fit(name, out)
		if fitted := out.Limits[name]; name == corev1.ResourceMemory && hasLimit && fitted.Cmp(limit) < 0 {
			in.Warnings = append(in.Warnings, fmt.Sprintf("a LimitRange of the namespace lowers the sidecar's memory limit from %s to %s", &limit, &fitted))
		}
	}
	return out, nil
}

// limitFor returns the sidecar's limit for one resource, or false if the sidecar needs no limit.
func (in *injection) limitFor(p *corev1.Pod, name corev1.ResourceName, configured corev1.ResourceRequirements, guaranteed bool) (resource.Quantity, bool) {
	request := configured.Requests[name]
	limit, hasLimit := configured.Limits[name]
	if name == corev1.ResourceMemory {
		// A memory limit is never lowered to save a reservation, because the kernel kills a proxy that exceeds it.
		for _, text := range []string{in.Resources, defaultResources} {
			if fallback, _ := ParseResources(text); guaranteed && !hasLimit { // the server validates its setting at startup
				limit, hasLimit = fallback.Limits[name]
			}
		}
		return larger(limit, request), hasLimit
	}
	// A quota on limits.cpu rejects containers without a limit. Such a quota can apply only if the pod's own
	// containers have limits.
	own, limited := totalLimit(p, name)
	if !limited || hasLimit && !guaranteed {
		return limit, hasLimit
	}
	most := int64(maxSidecarCPU)
	if guaranteed {
		most = maxGuaranteedSidecarCPU
	}
	share := larger(*resource.NewMilliQuantity(min(max(own.MilliValue()/2, minSidecarCPU), most), resource.DecimalSI), request)
	if hasLimit {
		return smaller(share, limit), true
	}
	return share, true
}

// isGuaranteed reports whether the pod's containers give it the QoS class Guaranteed. If a pod has pod-level
// resources, Kubernetes ignores the containers, so the sidecar cannot change the class.
func isGuaranteed(p *corev1.Pod) bool {
	if r := p.Spec.Resources; r != nil && len(r.Requests)+len(r.Limits) > 0 {
		return false
	}
	for _, c := range slices.Concat(p.Spec.InitContainers, p.Spec.Containers) {
		for _, name := range computeResources {
			limit := c.Resources.Limits[name]
			if request, ok := c.Resources.Requests[name]; limit.IsZero() || ok && request.Cmp(limit) != 0 {
				return false
			}
		}
	}
	return len(p.Spec.Containers) > 0
}

// totalLimit returns the sum of the limits of the containers that keep running, and reports whether each has a limit.
func totalLimit(p *corev1.Pod, name corev1.ResourceName) (sum resource.Quantity, all bool) {
	sidecars := slices.DeleteFunc(slices.Clone(p.Spec.InitContainers), func(c corev1.Container) bool { return c.RestartPolicy == nil })
	all = len(p.Spec.Containers) > 0
	for _, c := range slices.Concat(sidecars, p.Spec.Containers) {
		limit, ok := c.Resources.Limits[name]
		sum.Add(limit)
		all = all && ok
	}
	return sum, all
}

func larger(a, b resource.Quantity) resource.Quantity {
	if a.Cmp(b) < 0 {
		return b
	}
	return a
}

func smaller(a, b resource.Quantity) resource.Quantity {
	if a.Cmp(b) > 0 {
		return b
	}
	return a
}

// bounds holds the values that LimitRanges allow for one resource of the sidecar. A zero field does not apply.
type bounds struct {
	least, most resource.Quantity
	ratio       resource.Quantity // the largest ratio of the limit to the request
}

// allowed returns the bounds for one resource of a pod's sidecar.
func (in *injection) allowed(p *corev1.Pod, name corev1.ResourceName) (b bounds) {
	tighten := func(bound *resource.Quantity, to resource.Quantity) {
		if to.Sign() > 0 && (bound.IsZero() || to.Cmp(*bound) < 0) {
			*bound = to
		}
	}
	for _, item := range in.Limits {
		maximum := item.Max[name]
		most := maximum
		switch item.Type {
		case corev1.LimitTypeContainer:
			b.least = larger(b.least, item.Min[name])
		case corev1.LimitTypePod:
			own, _ := totalLimit(p, name)
			if most.Sub(own); most.Sign() <= 0 && !maximum.IsZero() {
				in.Warnings = append(in.Warnings, fmt.Sprintf("the pod maximum %s of a LimitRange leaves no %s for the sidecar; "+
					"lower the limits of the pod's containers, or raise the maximum", &maximum, name))
			}
		default:
			continue
		}
		tighten(&b.most, most)
		tighten(&b.ratio, item.MaxLimitRequestRatio[name])
	}
	return b
}

// fit changes the request and the limit of one resource as little as the bounds require.
func (b bounds) fit(name corev1.ResourceName, r corev1.ResourceRequirements) {
	for _, list := range []corev1.ResourceList{r.Requests, r.Limits} {
		value, ok := list[name]
		if !ok {
			continue
		}
		if list[name] = larger(value, b.least); !b.most.IsZero() {
			list[name] = smaller(list[name], b.most)
		}
	}
	request, hasRequest := r.Requests[name] // without a request, Kubernetes requests the limit
	if limit, hasLimit := r.Limits[name]; hasRequest && hasLimit && !b.ratio.IsZero() {
		// Kubernetes compares the ratio in thousandths.
		needed := resource.NewMilliQuantity(int64(math.Ceil(float64(limit.MilliValue())*1000/float64(b.ratio.MilliValue()))), limit.Format)
		if name == corev1.ResourceMemory {
			needed = resource.NewQuantity(needed.Value(), limit.Format) // rounds up to whole bytes
		}
		r.Requests[name] = smaller(larger(request, *needed), limit)
	}
}
