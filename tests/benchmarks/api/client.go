package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"regexp"
	"time"
)

var (
	server    string
	tlsConfig *tls.Config
)

// loadKubeconfig reads the first cluster and user. Patterns replace a YAML parser, which the standard library lacks.
func loadKubeconfig(path string) {
	text := must(os.ReadFile(path))
	value := func(key string) string {
		match := regexp.MustCompile(key + `"?:\s*"?([^\s",}]+)`).FindSubmatch(text)
		if match == nil {
			log.Fatalf("%s has no %s", path, key)
		}
		return string(match[1])
	}
	decoded := func(key string) []byte { return must(base64.StdEncoding.DecodeString(value(key))) }
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(decoded("certificate-authority-data")) {
		log.Fatalf("%s has no valid CA certificate", path)
	}
	certificate := must(tls.X509KeyPair(decoded("client-certificate-data"), decoded("client-key-data")))
	server, tlsConfig = value("server"), &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{certificate}}
}

// client keeps one HTTP/1.1 connection and is not safe for concurrent use.
type client struct {
	http.Client
	buffer []byte
}

func newClient() *client {
	transport := &http.Transport{TLSClientConfig: tlsConfig.Clone(), MaxIdleConnsPerHost: 1, DisableCompression: true}
	return &client{Client: http.Client{Transport: transport}}
}

type statusError struct {
	request string
	code    int
	body    []byte
}

func (e statusError) Error() string { return fmt.Sprintf("%s: %d %s", e.request, e.code, e.body) }

// send returns the body of a successful response, which the caller must close.
func (c *client) send(ctx context.Context, method, path string, body []byte) (io.ReadCloser, error) {
	request := must(http.NewRequestWithContext(ctx, method, server+path, bytes.NewReader(body)))
	request.Header.Set("Accept", "application/json")
	if method == "PATCH" {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	} else if body != nil {
		request.Header.Set("Content-Type", "application/json")
	}
	response, err := c.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode/100 != 2 {
		defer response.Body.Close()
		text, _ := io.ReadAll(io.LimitReader(response.Body, 500))
		return nil, statusError{method + " " + path, response.StatusCode, text}
	}
	return response.Body, nil
}

// call decodes the response into result, unless that is nil.
func (c *client) call(method, path string, body []byte, result any) error {
	ctx, cancel := context.WithTimeout(context.Background(), *timeout)
	defer cancel()
	response, err := c.send(ctx, method, path, body)
	if err != nil {
		return err
	}
	defer response.Close()
	data, err := io.ReadAll(response)
	if err != nil || result == nil {
		return err
	}
	return json.Unmarshal(data, result)
}

// discard returns the size of the response. Its large, reused buffer keeps the client's share of the CPU small.
func (c *client) discard(method, path string, body []byte) (size int64, err error) {
	response, err := c.send(context.Background(), method, path, body)
	if err != nil {
		return 0, err
	}
	defer response.Close()
	if c.buffer == nil {
		c.buffer = make([]byte, 256<<10)
	}
	for {
		n, err := response.Read(c.buffer)
		size += int64(n)
		if err == io.EOF {
			return size, nil
		} else if err != nil {
			return size, err
		}
	}
}

// ensure creates an object unless it exists.
func (c *client) ensure(collection string, object []byte) {
	err := c.call("POST", collection, object, nil)
	if status, ok := err.(statusError); !ok || status.code != http.StatusConflict {
		check(err)
	}
}

// watchPath is the path of a watch that starts at the collection's current version.
func (c *client) watchPath(collection string) string {
	var list struct {
		Metadata struct{ ResourceVersion string }
	}
	check(c.call("GET", collection, nil, &list))
	return collection + "?watch=true&timeoutSeconds=1200&resourceVersion=" + list.Metadata.ResourceVersion
}

// namespace creates the namespace of one operation and returns its name.
func namespace(suffix string) string {
	c, name := newClient(), *nsPrefix+"-"+suffix
	defer c.CloseIdleConnections()
	c.ensure("/api/v1/namespaces", []byte(`{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"`+name+`"}}`))
	if *waitAccount {
		poll(50*time.Millisecond, func() error { return c.call("GET", core(name, "serviceaccounts")+"/default", nil, nil) })
	}
	return name
}

func core(ns, resource string) string { return "/api/v1/namespaces/" + ns + "/" + resource }
