module coracle/tests/conformance/images/socket-proxy

go 1.27
