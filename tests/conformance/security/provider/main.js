// Runs `oidc-provider` with ES512 keys. Arguments: its address, the clients' secret, and their callback URL.
const { generateKeyPairSync } = require("node:crypto");

const [address, secret, callback] = process.argv.slice(2);
const key = generateKeyPairSync("ec", { namedCurve: "P-521" }).privateKey.export({ format: "jwk" });
const api = { scope: "api", audience: "everlog", accessTokenFormat: "jwt", jwt: { sign: { alg: "ES512" } } };

// Each client is named after its authentication method.
const client = (method) => ({
  client_id: method,
  client_secret: secret,
  token_endpoint_auth_method: method,
  id_token_signed_response_alg: "ES512",
  grant_types: ["authorization_code", "refresh_token", "client_credentials"],
  redirect_uris: [callback],
});

import(require.resolve("oidc-provider")).then(({ Provider }) => {
  const provider = new Provider(`http://${address}`, {
    clients: ["client_secret_basic", "client_secret_post", "none"].map(client),
    jwks: { keys: [key] },
    enabledJWA: { idTokenSigningAlgValues: ["ES512"] },
    claims: { profile: ["name"], email: ["email"] },
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, name: sub.toUpperCase() }) }),
    extraTokenClaims: () => ({ permissions: ["default:read"] }),
    issueRefreshToken: () => true,
    features: {
      clientCredentials: { enabled: true },
      revocation: { enabled: true },
      resourceIndicators: {
        defaultResource: () => "urn:everlog",
        useGrantedResource: () => true,
        getResourceServerInfo: () => api,
      },
    },
  });
  const [host, port] = address.split(":");
  provider.listen(Number(port), host);
});
