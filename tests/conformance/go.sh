# shellcheck shell=bash
# The settings of `go` for programs that import Kubernetes. Programs with the same settings share their compiled packages. Source this file.

# The programs are stripped, so debug information is wasted work. The compiler is faster when it collects garbage less often.
go_optimized() { # arguments of go
	CGO_ENABLED=0 GOGC=400 GOFLAGS='-trimpath -buildvcs=false -gcflags=all=-dwarf=false' nice go "$@"
}

# For programs whose speed nothing measures. Inlining is a large part of the compiler's work on generated code.
go_quick() { # arguments of go
	CGO_ENABLED=0 GOGC=400 GOFLAGS="-trimpath -buildvcs=false '-gcflags=all=-l -dwarf=false' -gcflags=std=-dwarf=false" nice go "$@"
}
