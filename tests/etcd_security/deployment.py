"""Starts servers from the manual's recipes, on loopback, and calls them as one kind of caller."""

import functools
import http.client
import json
import os
import re
import signal
import ssl
import subprocess
import tempfile
from contextlib import closing, suppress
from pathlib import Path

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from harness import PATIENCE_SECONDS, PROGRAM, ROOT, Processes, until

POOL = descriptor_pool.DescriptorPool()
for file in descriptor_pb2.FileDescriptorSet.FromString((ROOT / "crates/kontiki-etcd/src/generated/etcd.bin").read_bytes()).file:
    POOL.Add(file)

# `app` has the same profile as the server. `upper` and `stranger` resemble its name, and are not users.
CERTIFICATES = """
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
for ca in ca other; do openssl req -x509 $key -days 90 -subj /CN=$ca -keyout $ca.key -out $ca.crt; done
issue() {
    openssl req -new $key -subj $2 -keyout $1.key | openssl x509 -req -CA ${by:-ca}.crt -CAkey ${by:-ca}.key -days ${days:-90} \\
        -extfile <(echo extendedKeyUsage=$3; echo ${4:+subjectAltName=$4}) -out $1.crt
}
days=0 issue expired /CN=root clientAuth
by=other issue foreign /CN=root clientAuth
issue server /CN=server serverAuth,clientAuth IP:127.0.0.1
issue app /CN=app serverAuth,clientAuth IP:127.0.0.1
issue serving /CN=root serverAuth
issue root /CN=root clientAuth
issue billing /CN=Billing-API clientAuth
issue upper /CN=APP clientAuth
issue stranger /CN=stranger clientAuth DNS:app
issue nameless /O=example clientAuth
"""


@functools.cache
def certificates():
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["bash", "-ec", CERTIFICATES], cwd=folder, check=True, capture_output=True)
        return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def section(page, heading):
    return re.split(r"\n##+ ", (ROOT / "docs/etcd" / page).read_text().split(f"# {heading}\n")[1])[0]


def block(page, heading):
    return section(page, heading).split("```sh\n")[1].split("```")[0]


class Deployment(Processes):
    """A folder with certificates, and the servers that run in it."""

    def __init__(self, folder):
        super().__init__(folder)
        folder.mkdir(exist_ok=True)
        for name, content in certificates().items():
            (folder / name).write_bytes(content)
        self.addresses = {}
        self.own = self.reserve_address()
        self.environment |= {"KONTIKI_LISTEN": self.own, "KONTIKI_ENDPOINTS": self.own, "KONTIKI_TIMEOUT": "60s"}
        self.environment |= {"PATH": f"{PROGRAM.parent}:{os.environ['PATH']}", "ETCDCTL_COMMAND_TIMEOUT": "60s"}
        # The recorded answers are those of this version.
        self.environment["KONTIKI_ETCD_VERSION"] = "3.5.30"

    def local(self, text):
        """Replaces the manual's addresses and paths with this deployment's."""
        address = r"\b[\d.]+:23(?:79|81)\b"
        for example in set(re.findall(address, text)) - set(self.addresses):
            self.addresses[example] = self.reserve_address()
        return re.sub(address, lambda found: self.addresses[found[0]], text).replace("/etc/kubernetes/pki/etcd", ".")

    def paste(self, script):
        """Starts a shell. What it leaves in the background ends with the deployment."""
        with (self.folder / "shell.log").open("ab") as log:
            command = ["bash", "-ec", self.local(script)]
            shell = subprocess.Popen(
                command, cwd=self.folder, env=self.environment, stdout=log, stderr=log, start_new_session=True
            )

        @self.callback
        def end():
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()

        return shell

    def log(self):
        return (self.folder / "shell.log").read_text()

    def start(self, heading, etcd=None):
        """Pastes a recipe, or starts the program `etcd` with the flags that it replaces. Returns a caller with all rights."""
        flags = re.search(r"`etcd (--.*?)`", section("security.md", heading))[1]
        url, peer = re.search(r"https?://10.0.0.1:2379", flags)[0], f"http://{self.own}"
        flags += f" --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster default={peer}"
        self.paste(f"{etcd} {flags} --advertise-client-urls {url} &" if etcd else block("security.md", heading))
        return self.caller("root" if url.startswith("https") else "plaintext").ready()

    def add_users(self, heading):
        """Pastes the commands that enable authentication, in the shell that a recipe has prepared."""
        exports = re.search(r"export .*\n", block("security.md", heading))[0]
        assert self.paste(exports + block("migrate.md", "Passwords and roles")).wait(PATIENCE_SECONDS) == 0, self.log()

    def caller(self, certificate, token=None, at="10.0.0.1:2379"):
        return self.enter_context(closing(Caller(self.folder, self.local(at), certificate, token)))


class Caller:
    """`certificate` is the name of a certificate, `none` for TLS without one, or `plaintext`."""

    def __init__(self, folder, address, certificate, token):
        self.address, self.token, self.tls = address, token, None
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        if certificate == "plaintext":
            self.channel = grpc.insecure_channel(address, options)
            return
        self.tls, files = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), certificates()
        self.tls.load_verify_locations(folder / "ca.crt")
        if certificate != "none":
            self.tls.load_cert_chain(folder / f"{certificate}.crt", folder / f"{certificate}.key")
        pair = files.get(f"{certificate}.key"), files.get(f"{certificate}.crt")
        self.channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(files["ca.crt"], *pair), options)

    def close(self):
        self.channel.close()

    def ready(self):
        until("the server is healthy", lambda: (page := self.http("/health"))[0] != 200 and page, every=0.05)
        return self

    def raw(self, path, requests, timeout=PATIENCE_SECONDS, headers=()):
        metadata = [*headers, *([("token", self.token)] if self.token else [])]
        return self.channel.stream_stream(path)(iter(requests), metadata=metadata, timeout=timeout)

    def stream(self, name, requests, **options):
        """Opens a method such as `KV.Put`, with requests as dictionaries, and returns its responses."""
        method = POOL.FindMethodByName(name if name.startswith("v3") else f"etcdserverpb.{name}")
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        encoded = (request(**fields).SerializeToString() for fields in requests)
        return map(response.FromString, self.raw(f"/{method.containing_service.full_name}/{method.name}", encoded, **options))

    def call(self, method, /, **fields):
        return next(self.stream(method, [fields]))

    def login(self, name, password):
        return self.call("Auth.Authenticate", name=name, password=password).token

    def add_user(self, name, role=None, password=None):
        self.call("Auth.UserAdd", name=name, password=password, options={"no_password": password is None})
        if role:
            self.call("Auth.UserGrantRole", user=name, role=role)

    def http(self, path, body=None, headers=()):
        """Returns the status and the text of a response. The status is 0 if there is no response."""
        kind = functools.partial(http.client.HTTPSConnection, context=self.tls) if self.tls else http.client.HTTPConnection
        headers = dict(headers) | ({"Authorization": self.token} if self.token else {})
        try:
            with closing(kind(self.address, timeout=PATIENCE_SECONDS)) as connection:
                connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
                response = connection.getresponse()
                return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)


def refusal(responses):
    """Returns why the next response is refused, or the empty string if it is served."""
    try:
        return getattr(next(responses), "cancel_reason", "")
    except grpc.RpcError as error:
        return f"{error.code().name}: {error.details()}"
