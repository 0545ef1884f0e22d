// Serves the suite's Go services. Its environment variables are those of python/serve.py, and
// BIDIRECTIONAL: "yes" for streaming, "no" for request-response. With the argument ingress-client it
// calls such services instead.
package main

import (
	"log"
	"log/slog"
	"net/http"
	"os"
	"slices"

	"github.com/restatedev/sdk-go/server"
)

func main() {
	if slices.Contains(os.Args, "ingress-client") {
		useIngressClient()
		return
	}
	prefix, entries := os.Getenv("PREFIX"), ledger{os.Getenv("LEDGER")}
	logs := slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError})
	endpoint := server.NewRestate().
		WithLogger(logs, true).
		Bidirectional(os.Getenv("BIDIRECTIONAL") == "yes")
	if key := os.Getenv("IDENTITY_KEY"); key != "" {
		endpoint.WithIdentityV1(key)
	}
	for _, service := range slices.Concat(
		basics(prefix, entries),
		steps(prefix, entries, os.Getenv("VERSION")),
		virtualObjects(prefix, entries),
		waiting(prefix, entries),
		calls(prefix, entries),
		workflows(prefix),
	) {
		endpoint.Bind(service)
	}
	handler, err := endpoint.Handler()
	if err != nil {
		log.Fatal(err)
	}
	// The SDK's own server speaks HTTP/2 only.
	var protocols http.Protocols
	protocols.SetHTTP1(true)
	protocols.SetUnencryptedHTTP2(true)
	listener := http.Server{
		Addr:      "127.0.0.1:" + os.Getenv("PORT"),
		Handler:   handler,
		Protocols: &protocols,
	}
	log.Fatal(listener.ListenAndServe())
}

// argument has the fields of all arguments that are JSON objects. Each handler uses some of them.
type argument struct {
	Key            string            `json:"key"`
	Value          any               `json:"value"`
	Times          int               `json:"times"`
	Count          int               `json:"count"`
	Size           int               `json:"size"`
	Amount         int               `json:"amount"`
	Ms             int               `json:"ms"`
	DelayMs        int               `json:"delay_ms"`
	MaxAttempts    uint              `json:"max_attempts"`
	ID             string            `json:"id"`
	Name           string            `json:"name"`
	Reason         string            `json:"reason"`
	Code           uint16            `json:"code"`
	Message        string            `json:"message"`
	Metadata       map[string]string `json:"metadata"`
	IdempotencyKey string            `json:"idempotency_key"`
}

// result is a JSON object that a handler returns.
type result = map[string]any
