package loadgen

import (
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

const (
	slicesOf = 10                    // the number of time slices per variant in each round
	slice    = 50 * time.Millisecond // short enough that other load on the machine barely changes between slices
)

// Variant is one side of a comparison. It consists of the clients and the proxies that handle their requests.
type Variant struct {
	Load    Load
	Proxies []int // process IDs
}

// Measured holds a variant's results, with one value per round.
type Measured struct {
	Rate Series   // requests per second
	CPU  Series   // the CPU time of all proxies, in µs per request
	Each []Series // the CPU time of each proxy, in µs per request
}

// Alternate measures the variants in an interleaved order. Each round consists of short time slices of all
// variants in random order, so that other load on the machine affects all variants equally.
func Alternate(t testing.TB, rounds int, variants []*Variant) []*Measured {
	t.Helper()
	random := rand.New(rand.NewPCG(1, 2)) // only shuffles the slices, so it does not need to be secure
	out := make([]*Measured, len(variants))
	for i, v := range variants {
		out[i] = &Measured{Each: make([]Series, len(v.Proxies))}
	}
	for range rounds {
		asked, took, used := make([]int, len(variants)), make([]time.Duration, len(variants)), make([][]time.Duration, len(variants))
		for i, v := range variants {
			used[i] = make([]time.Duration, len(v.Proxies))
		}
		for range slicesOf {
			for _, i := range random.Perm(len(variants)) {
				v := variants[i]
				for k, p := range v.Proxies {
					used[i][k] -= CPU(t, p)
				}
				start := time.Now()
				n, err := v.Load.Ask(slice)
				if err != nil {
					t.Fatal(err)
				}
				asked[i], took[i] = asked[i]+n, took[i]+time.Since(start)
				for k, p := range v.Proxies {
					used[i][k] += CPU(t, p)
				}
			}
		}
		for i, m := range out {
			m.Rate = append(m.Rate, float64(asked[i])/took[i].Seconds())
			sum := 0.0
			for k, u := range used[i] {
				us := float64(u.Nanoseconds()) / 1000 / float64(asked[i])
				m.Each[k] = append(m.Each[k], us)
				sum += us
			}
			m.CPU = append(m.CPU, sum)
		}
	}
	return out
}

// Series holds one value per round.
type Series []float64

// Quartiles returns the 25th, 50th and 75th percentile.
func (s Series) Quartiles() (low, median, high float64) {
	s = slices.Clone(s)
	slices.Sort(s)
	at := func(q float64) float64 {
		i := q * float64(len(s)-1)
		below := int(i)
		above := min(below+1, len(s)-1)
		return s[below] + (i-float64(below))*(s[above]-s[below])
	}
	return at(0.25), at(0.5), at(0.75)
}

func (s Series) String() string {
	low, median, high := s.Quartiles()
	return fmt.Sprintf("%.4g [%.4g, %.4g]", median, low, high)
}

// Over returns the ratio of s to other for each round.
func (s Series) Over(other Series) Series {
	out := make(Series, len(s))
	for i := range s {
		out[i] = s[i] / other[i]
	}
	return out
}

// Figure prints the median in the format that `make bench` collects, and then the quartiles.
func Figure(w io.Writer, name string, s Series, sense string, goal float64) {
	_, median, _ := s.Quartiles()
	Goal(w, name, median, "x", sense, goal)
	fmt.Fprintf(w, "%s: %s over %d rounds\n", name, s, len(s))
}

// Goal prints a result in the format that `make bench` collects. The sense is "<=" or ">=".
func Goal(w io.Writer, name string, value float64, unit, sense string, goal float64) {
	verdict := "met"
	if sense == "<=" && value > goal || sense == ">=" && value < goal {
		verdict = "short"
	}
	fmt.Fprintf(w, "figure %s %.3f %s goal %s %g %s\n", name, value, unit, sense, goal, verdict)
}

// CPU returns the CPU time of a process. Unlike the clock ticks in /proc, it is precise enough for one time slice.
func CPU(t testing.TB, pid int) time.Duration {
	t.Helper()
	const sched = 2 // CPUCLOCK_SCHED, one of Linux's per-process CPU clocks
	var ts unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|sched), &ts); err != nil { // a PID has 22 bits
		t.Fatal(err)
	}
	return time.Duration(ts.Nano())
}
