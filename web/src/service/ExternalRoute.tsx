import type { Api } from "../api/client";
import { Card, Name, Notice, Text, Time } from "../ui";

const encryption = new Map([
  ["proxy", "The proxy adds TLS and verifies the server."],
  ["passthrough", "Applications may use TLS themselves. The proxy adds TLS to plain requests."],
  ["unverified", "Applications use TLS themselves. The proxy cannot verify that they do."],
  ["disabled", "Calls are not encrypted."],
]);

function Credential({ status }: { status: Api["CredentialStatus"] }) {
  return (
    <>
      <p>
        Requests get the credential <Text value={status.credential} mono />.
        {status.setAt && !status.problem && (
          <>
            {" Its value changed "}
            <Time value={status.setAt} />.
          </>
        )}
      </p>
      {status.problem && (
        <Notice tone="warn">
          <Text value={[status.problem, status.hint].filter(Boolean).join("; ")} />
        </Notice>
      )}
    </>
  );
}

/** Shows how calls reach an external service. */
export function ExternalRoute({ route }: { route: Api["ExternalRoute"] }) {
  const { destinations = [], ports = [], portRanges = [], tls = "", gateway, credential } = route;
  return (
    <Card title="Destination">
      <p>
        <Text value={`${destinations.join(", ")} at port ${[...ports, ...portRanges].join(" or ")}`} mono />
      </p>
      <p>{encryption.get(tls)}</p>
      {gateway && (
        <p>
          Calls leave through the gateway <Name value={gateway} />.
        </p>
      )}
      {credential && <Credential status={credential} />}
    </Card>
  );
}
