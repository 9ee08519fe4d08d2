// Subscribes to a hub's stored topics over WebSocket, and prints each event as a line of JSON.
//
//	go build subscribe.go
//	./subscribe -token go.token -position go.position wss://hub.example.org/ws 'orders.*'
//
// docs/programs/other-languages.md explains it, and docs/reference/protocol.md defines the messages.
package main

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	mathrand "math/rand"
	"os"
	"strings"
	"time"

	"github.com/gorilla/websocket"
)

const (
	creditBytes  = 256 << 10 // how far the hub may send ahead of what has been printed
	pingInterval = 10 * time.Second
	maxSilence   = 40 * time.Second
)

var (
	tokenFile    = flag.String("token", "", "`file` from \"broker key token\"; without it, each run has a new identity")
	inviteFile   = flag.String("invite", "", "`file` with the link from \"broker invite --web\"")
	name         = flag.String("name", "go-subscriber", "the `name` that a fleet's invite records")
	positionFile = flag.String("position", "", "`file` in which to save the position, and from which to resume")
)

type object = map[string]any

// detail has the fields of topic.log and hub.error that this program needs.
type detail struct {
	Token, Text, Why, Gap, Code, Message string
	More                                 bool
	Size, Lost                           int64
}

type subscriber struct {
	url          string
	patterns     []string
	registration object
	position     string // the hub's token for what has been printed, or "" before the first
}

func main() {
	flag.Parse()
	if flag.NArg() < 2 || !strings.HasPrefix(flag.Arg(0), "ws") {
		log.Fatal("usage: subscribe [OPTIONS] wss://HOST/ws PATTERN...")
	}
	s := subscriber{url: flag.Arg(0), patterns: flag.Args()[1:]}
	s.registration = object{"name": *name, "login": object{"token": loginToken()}}
	if *inviteFile != "" {
		_, secret, found := strings.Cut(firstLine(*inviteFile), "#invite=")
		if !found {
			log.Fatalf("%s has no invite link; make one with `broker invite --web URL`", *inviteFile)
		}
		s.registration["invite"] = secret
	}
	if _, err := os.Stat(*positionFile); !errors.Is(err, os.ErrNotExist) {
		s.position = firstLine(*positionFile)
	}
	for {
		err := s.follow()
		// Another attempt cannot help after a malformed message, a refused login or a ban.
		if websocket.IsCloseError(err, 4023, 4024, 4032, 4033) {
			log.Fatal(err)
		}
		log.Print("reconnecting: ", err)
		time.Sleep(time.Second + time.Duration(mathrand.Int63n(int64(2*time.Second))))
	}
}

// follow logs in and reads the hub's log until the connection fails.
func (s *subscriber) follow() error {
	dialer := *websocket.DefaultDialer // it follows https_proxy
	dialer.Subprotocols = []string{"alkhub.1"}
	conn, _, err := dialer.Dial(s.url, nil)
	if err != nil {
		return err
	}
	defer conn.Close()
	go keepAlive(conn)
	extend := func(string) error { return conn.SetReadDeadline(time.Now().Add(maxSilence)) }
	conn.SetPongHandler(extend)
	send := func(kind string, detail object) error { return conn.WriteJSON(object{"type": kind, "detail": detail}) }

	text := "" // the chunks of a batch so far
	for err == nil {
		var message struct {
			Type   string
			Detail detail
		}
		extend("")
		if err := conn.ReadJSON(&message); err != nil {
			return err
		}
		switch d := message.Detail; message.Type {
		case "hub.challenge":
			err = send("hub.register", s.registration)
		case "hub.welcome":
			var since any = "start"
			if s.position != "" {
				since = object{"log": s.position}
			}
			err = send("topic.log.open", object{"id": "go", "topics": s.patterns, "credit": creditBytes, "since": since})
		case "topic.log":
			if d.Code != "" {
				log.Fatalf("%s: %s", d.Code, d.Why)
			}
			if d.Gap != "" {
				emit(object{"missed": "unknown", "why": d.Gap})
			}
			if d.Lost > 0 {
				emit(object{"missed": d.Lost, "why": d.Why})
			}
			if text += d.Text; !d.More {
				s.deliver(text, d.Token)
				text = ""
			}
			if d.Size > 0 {
				err = send("topic.log.credit", object{"id": "go", "credit": d.Size})
			}
		case "hub.error":
			log.Fatalf("%s: %s", d.Code, d.Message)
		}
	}
	return err
}

// keepAlive pings until the connection is closed.
func keepAlive(conn *websocket.Conn) {
	for conn.WriteControl(websocket.PingMessage, nil, time.Now().Add(maxSilence)) == nil {
		time.Sleep(pingInterval)
	}
}

// deliver prints a batch before it saves the position, so a crash can repeat events but not skip them.
func (s *subscriber) deliver(batch, position string) {
	if batch != "" {
		var rows []json.RawMessage
		check(json.Unmarshal([]byte(batch), &rows))
		for _, event := range rows[1:] { // the first row has the events' offsets
			emit(event)
		}
	}
	if position == "" || position == s.position {
		return
	}
	s.position = position
	if *positionFile != "" {
		check(os.WriteFile(*positionFile+".new", []byte(position), 0o600))
		check(os.Rename(*positionFile+".new", *positionFile))
	}
}

func emit(value any) {
	encoder := json.NewEncoder(os.Stdout)
	encoder.SetEscapeHTML(false)
	check(encoder.Encode(value))
}

func loginToken() string {
	if *tokenFile != "" {
		return firstLine(*tokenFile)
	}
	secret := make([]byte, 32)
	_, err := rand.Read(secret)
	check(err)
	return fmt.Sprintf("tok_%x", secret)
}

func firstLine(path string) string {
	content, err := os.ReadFile(path)
	check(err)
	line, _, _ := strings.Cut(string(content), "\n")
	return strings.TrimSpace(line)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
