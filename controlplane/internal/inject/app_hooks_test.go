package inject

import (
	"encoding/json"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

// TestDelayStop checks the preStop hook that keeps an application serving while calls still arrive.
func TestDelayStop(t *testing.T) {
	hook := func(seconds string) string { return `{"httpGet":{"path":"/idle/` + seconds + `","port":15020}}` }
	own := &corev1.LifecycleHandler{Sleep: &corev1.SleepAction{Seconds: 1}}
	for _, c := range []struct {
		name      string
		grace     *int64
		lifecycle *corev1.Lifecycle
		want      string
	}{
		{"the default grace period", nil, nil, `/lifecycle {"preStop":` + hook("10") + "}"},
		{"a long grace period", new(int64(600)), nil, `/lifecycle {"preStop":` + hook("10") + "}"},
		{"a short grace period", new(int64(12)), nil, `/lifecycle {"preStop":` + hook("4") + "}"},
		{"the shortest grace period", new(int64(3)), nil, `/lifecycle {"preStop":` + hook("2") + "}"},
		{"no time for a hook", new(int64(2)), nil, ""},
		{"a postStart hook", nil, &corev1.Lifecycle{PostStart: own}, "/lifecycle/preStop " + hook("10")},
		{"a preStop hook", nil, &corev1.Lifecycle{PreStop: own}, ""},
	} {
		in := &injection{pod: &corev1.Pod{Spec: corev1.PodSpec{TerminationGracePeriodSeconds: c.grace, Containers: []corev1.Container{{Lifecycle: c.lifecycle}}}}}
		if err := in.adaptContainers(true); err != nil || in.Warnings != nil {
			t.Fatal(err, in.Warnings)
		}
		got := ""
		for _, change := range in.Patch {
			value, err := json.Marshal(change.Value)
			if err != nil {
				t.Fatal(err)
			}
			got += change.Path[len("/spec/containers/0"):] + " " + string(value)
		}
		if got != c.want {
			t.Errorf("%s: got %s, want %s", c.name, got, c.want)
		}
	}
}
