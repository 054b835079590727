// Calls a method on a Unix socket, dialling in one of the ways that Node programs use.
// Arguments and output are described in interop/local/clients.py.
const { version } = require("@grpc/grpc-js/package.json");
const grpc = require("@grpc/grpc-js");

const [way, socket, method, calls] = process.argv.slice(2);
const target = (way === "unix:/" ? "unix:" : "unix://") + socket;
// With a path as authority, as a program sends it that has no host name.
const options = way === "grpc.default_authority" ? { "grpc.default_authority": socket } : {};
const client = new grpc.Client(target, grpc.credentials.createInsecure(), options);
const bytes = (message) => message;

function call(answered, text) {
  if (answered === Number(calls)) return end(answered, 0, text);
  const metadata = new grpc.Metadata();
  metadata.add(`x-interop-${answered % 50}`, `${answered}/`.repeat(answered % 80));
  const deadline = Date.now() + 5000;
  client.makeUnaryRequest(method, bytes, bytes, Buffer.alloc(0), metadata, { deadline }, (error, answer) => {
    if (error) end(answered, error.code, error.details);
    else call(answered + 1, answer.toString("hex"));
  });
}

function end(answered, code, text) {
  console.log([version, answered, code, text].join("\t"));
  client.close();
}

call(0, "");
