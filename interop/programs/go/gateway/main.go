// A load balancer in front of API servers, which injects faults. interop/controllers/gateway.py controls it.
//
// usage: gateway serve CERTIFICATE KEY CLIENT... | gateway link FROM TO
//
// `serve` opens one loopback port for each client, and prints the ports. Each line of its input is a JSON
// `settings`. Each further line of its output is a JSON `record`. `link` passes TCP connections on.
package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// The faults of one client. A rate is the share of the requests that get the fault.
type faults struct {
	// Seconds until an event of a watch is passed on, and seconds that each other request waits
	WatchDelay, Delay float64
	// Events are held back.
	Stalled bool
	// The server gets the request, and the client gets no response.
	LossRate float64
	// The gateway responds itself, with this status, content type and body.
	ErrorRate            float64
	ErrorStatus          int
	ErrorType, ErrorBody string
	// Leases and watches have no losses and errors, so that the leader stays and sees the work.
	SparesLeases bool
	// A new number breaks all watches.
	Breaks int
}

type settings struct {
	// The addresses that get new connections
	Servers []string
	// Connections stay with a server that gets no new ones. Otherwise they move to another server.
	KeepsConnections bool
	Clients          map[string]faults
}

// A write, or a request that got a fault.
type record struct {
	Client string `json:"client"`
	Method string `json:"method"`
	Path   string `json:"path"`
	Server string `json:"server"`
	Status int    `json:"status"`
	Fault  string `json:"fault"`
	// The Lease that was written
	Lease json.RawMessage `json:"lease,omitempty"`
}

// The server that a client's connection is pinned to.
type pin struct{ server string }

type gateway struct {
	mutex     sync.Mutex
	settings  settings
	changed   chan struct{}
	output    *json.Encoder
	transport *http.Transport
}

func main() {
	if os.Args[1] == "link" {
		link(os.Args[2], os.Args[3])
	}
	g := &gateway{changed: make(chan struct{}), output: json.NewEncoder(os.Stdout)}
	// The servers are those of the test, with self-signed certificates.
	insecure := &tls.Config{InsecureSkipVerify: true}
	g.transport = &http.Transport{TLSClientConfig: insecure, ForceAttemptHTTP2: true, DisableCompression: true}
	input := json.NewDecoder(os.Stdin)
	check(input.Decode(&g.settings))
	ports := map[string]int{}
	for _, client := range os.Args[4:] {
		ports[client] = g.listen(client, os.Args[2], os.Args[3])
	}
	g.print(ports)
	for {
		var next settings
		err := input.Decode(&next)
		if err == io.EOF {
			return
		}
		check(err)
		g.mutex.Lock()
		close(g.changed)
		g.settings, g.changed = next, make(chan struct{})
		g.mutex.Unlock()
	}
}

func (g *gateway) listen(client, certificate, key string) int {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	server := &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { g.serve(client, w, r) }),
		ConnContext: func(ctx context.Context, _ net.Conn) context.Context {
			return context.WithValue(ctx, pin{}, &pin{})
		},
		ErrorLog: log.New(io.Discard, "", 0),
	}
	go func() { check(server.ServeTLS(listener, certificate, key)) }()
	return listener.Addr().(*net.TCPAddr).Port
}

// Returns the settings, and a channel that is closed when they change.
func (g *gateway) current() (settings, <-chan struct{}) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	return g.settings, g.changed
}

func (g *gateway) print(value any) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	check(g.output.Encode(value))
}

func (s settings) allows(server string) bool {
	return s.KeepsConnections || slices.Contains(s.Servers, server)
}

func (g *gateway) serverOf(r *http.Request) string {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	pinned := r.Context().Value(pin{}).(*pin)
	if pinned.server == "" || !g.settings.allows(pinned.server) {
		pinned.server = g.settings.Servers[rand.IntN(len(g.settings.Servers))]
	}
	return pinned.server
}

func (g *gateway) serve(client string, w http.ResponseWriter, r *http.Request) {
	now, _ := g.current()
	fault := now.Clients[client]
	isWatch, _ := strconv.ParseBool(r.URL.Query().Get("watch"))
	isLease := strings.Contains(r.URL.Path, "/leases")
	isSpared := fault.SparesLeases && (isLease || isWatch)
	entry := record{Client: client, Method: r.Method, Path: r.URL.Path}
	defer func() {
		if entry.Fault != "" || r.Method != http.MethodGet {
			g.print(entry)
		}
	}()
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return
	}
	if !isSpared && rand.Float64() < fault.ErrorRate {
		entry.Status, entry.Fault = fault.ErrorStatus, "gateway error"
		w.Header().Set("Content-Type", fault.ErrorType)
		w.WriteHeader(fault.ErrorStatus)
		io.WriteString(w, fault.ErrorBody)
		return
	}
	// Half of the delay is before the server gets the request.
	time.Sleep(seconds(fault.Delay / 2))

	ctx := r.Context()
	if isLease && r.Method != http.MethodGet && ctx.Err() == nil {
		// The record has to say who holds the Lease, even if the client stops waiting. Other writes are cancelled.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), 70*time.Second)
		defer cancel()
	}
	entry.Server = g.serverOf(r)
	url := "https://" + entry.Server + r.URL.RequestURI()
	request, err := http.NewRequestWithContext(ctx, r.Method, url, bytes.NewReader(body))
	check(err)
	request.Header = r.Header.Clone()
	request.Header.Del("Accept-Encoding")
	if isLease {
		request.Header.Set("Accept", "application/json")
	}
	response, err := g.transport.RoundTrip(request)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	defer response.Body.Close()
	entry.Status = response.StatusCode
	for name, values := range response.Header {
		w.Header()[name] = values
	}
	if isWatch && response.StatusCode == http.StatusOK {
		g.stream(client, entry.Server, fault.Breaks, w, r, response.Body)
		return
	}
	if body, err = io.ReadAll(response.Body); err != nil {
		panic(http.ErrAbortHandler)
	}
	if isLease && r.Method != http.MethodGet && response.StatusCode < 300 {
		g.print(record{Client: client, Lease: body})
	}
	if !isSpared && rand.Float64() < fault.LossRate {
		entry.Fault = "response lost"
		panic(http.ErrAbortHandler)
	}
	time.Sleep(seconds(fault.Delay / 2))
	w.WriteHeader(response.StatusCode)
	w.Write(body)
}

// Passes the events of a watch on, in their order.
func (g *gateway) stream(client, server string, breaks int, w http.ResponseWriter, r *http.Request, events io.Reader) {
	type part struct {
		data    []byte
		arrived time.Time
	}
	parts := make(chan part, 4096)
	go func() {
		defer close(parts)
		buffer := make([]byte, 32<<10)
		for {
			count, err := events.Read(buffer)
			select {
			case parts <- part{bytes.Clone(buffer[:count]), time.Now()}:
			case <-r.Context().Done():
				return
			}
			if err != nil {
				return
			}
		}
	}()
	w.(http.Flusher).Flush()
	var held *part
	for {
		now, changed := g.current()
		fault := now.Clients[client]
		if fault.Breaks != breaks || !now.allows(server) {
			panic(http.ErrAbortHandler)
		}
		var next <-chan part
		var due <-chan time.Time
		if held == nil {
			next = parts
		} else if !fault.Stalled {
			due = time.After(time.Until(held.arrived.Add(seconds(fault.WatchDelay))))
		}
		select {
		case received, isOpen := <-next:
			if !isOpen {
				return
			}
			held = &received
		case <-due:
			w.Write(held.data)
			w.(http.Flusher).Flush()
			held = nil
		case <-changed:
		case <-r.Context().Done():
			return
		}
	}
}

func link(from, to string) {
	listener, err := net.Listen("tcp", from)
	check(err)
	for {
		client, err := listener.Accept()
		check(err)
		server, err := net.Dial("tcp", to)
		if err != nil {
			client.Close()
			continue
		}
		go func() { io.Copy(server, client); server.Close() }()
		go func() { io.Copy(client, server); client.Close() }()
	}
}

func seconds(count float64) time.Duration {
	return time.Duration(count * float64(time.Second))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
