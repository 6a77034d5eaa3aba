package orders

import (
	"bufio"
	"errors"
	"net/http"
	"os/exec"
	"strings"
	"testing"

	"github.com/segmentio/kafka-go"
)

// startKafka runs the tool `annals` for one test. It returns the addresses of the brokers, and a
// function that causes a fault.
func startKafka(t *testing.T, options ...string) (brokers []string, fault func(json string)) {
	server := exec.CommandContext(t.Context(), "annals", append([]string{"serve", "--in-memory", "--faults"}, options...)...)
	output, _ := server.StdoutPipe()
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { server.Wait() })
	lines := bufio.NewScanner(output)
	lines.Scan()
	faults := lines.Text()
	if !lines.Scan() {
		t.Fatal("annals has not started")
	}
	return strings.Split(strings.TrimPrefix(lines.Text(), "kafka://"), ","), func(json string) {
		response, err := http.Post(faults, "application/json", strings.NewReader(json))
		if err != nil || response.StatusCode != http.StatusOK {
			t.Fatal("the fault was refused: ", response, err)
		}
		response.Body.Close()
	}
}

func TestAFullDiskReachesTheProgram(t *testing.T) {
	brokers, fault := startKafka(t, "--topic", "orders:1")
	writer := kafka.Writer{Addr: kafka.TCP(brokers...), Topic: "orders", RequiredAcks: kafka.RequireAll, MaxAttempts: 1, BatchSize: 1}
	defer writer.Close()
	order := kafka.Message{Value: []byte("42")}

	fault(`{"fault": "fill_disk", "broker": 0}`)
	var refused kafka.WriteErrors
	if err := writer.WriteMessages(t.Context(), order); !errors.As(err, &refused) || !errors.Is(refused[0], kafka.KafkaStorageError) {
		t.Fatal("expected a storage error, found ", err)
	}
	fault(`{"fault": "clear"}`)
	if err := writer.WriteMessages(t.Context(), order); err != nil {
		t.Fatal(err)
	}
}
