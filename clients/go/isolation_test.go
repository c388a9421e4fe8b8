package holdfast

import (
	"context"
	"testing"
	"time"
)

// A slowParent stands for a context whose children take long to cancel.
type slowParent struct {
	context.Context
	reached, opened chan struct{}
}

func (p slowParent) Done() <-chan struct{} { return p.opened }

func (p slowParent) AfterFunc(func()) func() bool {
	return func() bool {
		offer(p.reached, struct{}{})
		<-p.opened
		return true
	}
}

func TestASlowCancellationDoesNotStopTheSession(t *testing.T) {
	for _, end := range []string{"release", "loss"} {
		t.Run(end, func(t *testing.T) {
			m := startMember(t, nil)
			hf := m.connect(t, patient)
			parent := slowParent{context.Background(), make(chan struct{}, 1), make(chan struct{})}
			defer close(parent.opened)
			go hf.Lock("a").Do(parent, func(ctx context.Context, _ *Held) error {
				if end == "loss" {
					m.send(field(9, 0x08, 1))
					<-ctx.Done()
				}
				return nil
			})
			<-parent.reached
			done := make(chan error, 1)
			go func() { done <- hf.Lock("b").Do(t.Context(), func(context.Context, *Held) error { return nil }) }()
			select {
			case err := <-done:
				is(t, err, nil)
			case <-time.After(20 * time.Second):
				t.Fatal("the session waits for the cancellation")
			}
		})
	}
}
