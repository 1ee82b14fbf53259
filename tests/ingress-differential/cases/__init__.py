"""The generated cases. A name begins with the reference and the subject, such as `traefik/middleware/`."""

from collections import Counter

from model import Case

from cases import annotations, entry_points, ingresses, messages, middlewares, routes, tls


def generate() -> list[Case]:
    result = [case for module in [ingresses, messages, annotations, middlewares, routes, tls, entry_points] for case in module.cases()]
    for case in result:
        case.name = f"{case.reference}/{case.name}"
    repeated = [name for name, count in Counter(case.name for case in result).items() if count > 1]
    assert not repeated, f"cases would share their objects: {repeated}"
    return result
