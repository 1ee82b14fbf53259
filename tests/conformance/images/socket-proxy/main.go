// Command socket-proxy takes the place of hostpathplugin's proxy mode in upstream's DRA tests. The driver runs in the
// test program and cannot be dialled, so both sides connect here: the kubelet to a socket, the test through a forwarded port.
package main

import (
	"flag"
	"io"
	"log"
	"net"
	"os"
	"strings"
)

func main() {
	socket := flag.String("endpoint", "", "path of the Unix socket for the kubelet")
	port := flag.String("proxy-endpoint", "", "tcp://HOST:PORT for the test program")
	flag.Int("v", 0, "verbosity, which the tests pass; only errors are logged")
	flag.Parse()

	tests := must(net.Listen("tcp", strings.TrimPrefix(*port, "tcp://")))
	if err := os.Remove(*socket); err != nil && !os.IsNotExist(err) {
		log.Fatal(err)
	}
	kubelets := must(net.Listen("unix", *socket))
	for {
		kubelet := must(kubelets.Accept())
		test := must(tests.Accept())
		go forward(kubelet, test)
		go forward(test, kubelet)
	}
}

// forward closes both connections when one direction ends.
func forward(from, to net.Conn) {
	defer from.Close()
	defer to.Close()
	_, _ = io.Copy(to, from)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
