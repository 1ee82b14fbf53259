package main

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand"
	"net/http"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"time"
)

// client has one HTTP/2 connection to a server, and moves on to the next server when that breaks.
type client struct {
	http    *http.Client
	servers []string
	current atomic.Int64
	// node is impersonated, so that the node authorizer and flow control apply; empty for the administrator.
	node string
}

type metadata struct{ Name, Namespace, ResourceVersion string }

type object struct {
	Metadata metadata
}

type statusError struct {
	code int
	text string
}

func (e statusError) Error() string { return fmt.Sprintf("%d %.300s", e.code, e.text) }

// newClient begins with the server of this index, modulo their number.
func newClient(index int, node string) *client {
	config := string(must(os.ReadFile(*dir + "/kubeconfig")))
	field := func(key string) string {
		return regexp.MustCompile(key + `: "?([^\s"]+)`).FindStringSubmatch(config)[1]
	}
	data := func(key string) []byte { return must(base64.StdEncoding.DecodeString(field(key + "-data"))) }
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(data("certificate-authority"))
	own := must(tls.X509KeyPair(data("client-certificate"), data("client-key")))
	transport := &http.Transport{ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{own}}}
	c := &client{http: &http.Client{Transport: transport}, node: node}
	for _, server := range hosts("s") {
		c.servers = append(c.servers, strings.Replace(field("server"), ".1:", "."+string(server[1:])+":", 1))
	}
	c.current.Store(int64(index))
	return c
}

func (c *client) open(method, path, body string) (io.ReadCloser, error) {
	at := c.current.Load()
	request := must(http.NewRequest(method, c.servers[int(at)%len(c.servers)]+path, strings.NewReader(body)))
	request.Header.Set("Content-Type", "application/json")
	if method == "PATCH" {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	if c.node != "" {
		request.Header.Set("Impersonate-User", "system:node:"+c.node)
		request.Header.Set("Impersonate-Group", "system:nodes")
	}
	response, err := c.http.Do(request)
	if err != nil {
		c.current.CompareAndSwap(at, at+1)
		return nil, err
	}
	if response.StatusCode >= 300 {
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return nil, statusError{response.StatusCode, method + " " + path + ": " + string(text)}
	}
	return response.Body, nil
}

// call sends a request and reads the whole response.
func (c *client) call(method, path, body string) error {
	response, err := c.open(method, path, body)
	if err != nil {
		return err
	}
	defer response.Close()
	_, err = io.Copy(io.Discard, response)
	return err
}

// ensure retries a write until it is done, perhaps by an attempt whose response was lost.
func (c *client) ensure(method, path, body string) {
	done := map[string]int{"POST": http.StatusConflict, "DELETE": http.StatusNotFound}[method]
	err := retry(2*time.Minute, 500*time.Millisecond, func() error {
		err := c.call(method, path, body)
		if status := (statusError{}); errors.As(err, &status) && status.code == done {
			return nil
		}
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
}

// watch follows a collection for ever, with the backoff of an agent. The path must have a query.
func (c *client) watch(path string, changed func(object)) {
	const firstDelay, longDelay = 50 * time.Millisecond, 5 * time.Second
	for version, delay := "", firstDelay; ; {
		time.Sleep(delay - time.Duration(rand.Int63n(int64(delay/2))))
		if delay < longDelay {
			delay *= 2
		}
		body, err := c.open("GET", path+"&watch=1&allowWatchBookmarks=1&resourceVersion="+version, "")
		if err != nil {
			continue
		}
		for lines := bufio.NewScanner(body); lines.Scan(); {
			var event struct {
				Type   string
				Object object
			}
			if json.Unmarshal(lines.Bytes(), &event) != nil || event.Type == "ERROR" {
				version = ""
				break
			}
			version, delay = event.Object.Metadata.ResourceVersion, firstDelay
			if event.Type == "ADDED" || event.Type == "MODIFIED" {
				changed(event.Object)
			}
		}
		body.Close()
	}
}

func deployment(name string, replicas int) string {
	return fmt.Sprintf(`{"metadata":{"name":%[1]q},"spec":{"replicas":%[2]d,"selector":{"matchLabels":{"app":%[1]q}},"template":{
		"metadata":{"labels":{"app":%[1]q}},"spec":{"containers":[{"name":"c","image":"coracle.local/hello","resources":{"requests":{"cpu":"10m"}}}]}}}}`, name, replicas)
}
