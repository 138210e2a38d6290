import type { Api } from "../api/client";
import { Notice, Text, Time } from "../ui";

/** Names each Block with the calls that it denies, its reason, and its expiration. */
export function Blocks({ blocks = [] }: { blocks: Api["ActiveBlock"][] | undefined }) {
  return (
    <>
      {blocks.map(({ name, rule, reason, until }) => (
        <Notice key={name} tone="danger" title={`Block ${name}:`}>
          <Text value={rule} limit={240} />.
          <div>
            Reason: <Text value={reason} />
          </div>
          <div>
            {until ? (
              <>
                The Block expires <Time value={until} />.
              </>
            ) : (
              "The Block applies until it is removed."
            )}
          </div>
        </Notice>
      ))}
    </>
  );
}
