"""Sends the same requests to two API servers and reports the differences. The command line is tests/differential/compare.

manifests     loads objects from files
objects       pure operations on objects
discovery     the part `static`, with `openapi`
request_file  the part `requests`, with `kubectl`
settled       the part `settled`
lifecycle     the part `objects`, with `mutations`
pair          sends a request to both servers, each a `server`
normalize     masks what differs between any two clusters
compare       classifies the differences of two responses, using `diff`
known         the list of known differences
report        counts and prints them

Wherever two values appear together, upstream's comes first.
"""
