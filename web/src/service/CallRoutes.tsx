import type { Api } from "../api/client";
import { Card, Code, Disclosure, Name, Text } from "../ui";

/** Shows the ServiceRoutes that distribute the calls to a service. */
export function CallRoutes({ routes }: { routes: Api["CallRouting"][] }) {
  return (
    <Card title="Routes">
      {routes.map(({ name, calls, rules = [], yaml = "" }) => (
        <div key={name}>
          <p>
            <Name value={name} plain /> routes <Text value={calls} />. The first matching rule handles a request.
          </p>
          <ol>
            {rules.map((rule, index) => (
              <li key={index}>
                <Text value={rule} mono />
              </li>
            ))}
          </ol>
          <Disclosure summary="Route definition">
            <Code language="yaml" label={`ServiceRoute ${name}`} text={yaml} />
          </Disclosure>
        </div>
      ))}
    </Card>
  );
}
