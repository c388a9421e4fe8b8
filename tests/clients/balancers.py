"""nginx and HAProxy with the files in deploy/proxies. benches/report uses this too."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

KINDS = ("nginx", "haproxy")
FILES = Path(__file__).resolve().parents[2] / "deploy/proxies"


@dataclass
class PrintedProxy:
    kind: str
    # The URLs of the members.
    members: Sequence[str]
    # The second is only for nginx's plain HTTP.
    ports: Sequence[int]
    # The file that `holdfast init` has made, if the members use TLS.
    ca: str | None = None
    # How many connections of clients it accepts.
    connections: int = 250
    # Further directives for nginx's location of gRPC.
    rules: str = ""

    @property
    def url(self) -> str:
        return f"{'https' if self.ca else 'http'}://127.0.0.1:{self.ports[0]}"

    def prepare(self, folder: Path) -> list[str]:
        """Writes the settings into the folder, and returns the command."""
        file, text = folder / f"{self.kind}.conf", self._settings()
        if self.kind == "haproxy":
            file.write_text(text)
            return ["haproxy", "-db", "-n", str(self.connections), "-f", str(file)]
        buffers = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{it}_temp_path {it};" for it in buffers)
        file.write_text(
            f"http {{ access_log off; {paths} {text} }} daemon off; master_process off; pid pid; "
            f"events {{ worker_connections {2 * self.connections}; }}"
        )
        return ["nginx", "-p", str(folder), "-e", "stderr", "-c", str(file)]

    def _settings(self) -> str:
        (file,) = FILES.glob(f"{self.kind}-tls.*" if self.ca else f"{self.kind}.*")
        text = file.read_text()
        if self.ca:
            # Clients trust the certificate of a member, and it names 127.0.0.1.
            certificate = next(Path(self.ca).parent.glob("*/server.pem"))
            text = text.replace("/etc/nginx/holdfast.pem", str(certificate))
            text = text.replace("/etc/holdfast/ca.crt", self.ca)
        for printed, port in zip((2379, 2381), self.ports, strict=True):
            text = text.replace(f"10.0.0.9:{printed}", f"127.0.0.1:{port}")
        text = re.sub(r".*10\.0\.0\.[23]:2379.*\n", "", text)
        text = re.sub(r".*10\.0\.0\.1:2379.*\n", self._for_each_member, text)
        assert "10.0.0." not in text, f"an address of the example remains: {text}"
        return text.replace("grpc_pass", f"{self.rules} grpc_pass")

    def _for_each_member(self, first: re.Match[str]) -> str:
        lines = []
        for number, url in enumerate(self.members):
            line = first[0].replace("10.0.0.1:2379", url.partition("://")[2])
            lines.append(line.replace("server a", f"server m{number}"))
        return "".join(lines)
