// The form for a key. The Web UI sends its users here too, with the address to which they `return`.

import { Component } from "../vendor/preact.mjs";
import { logIn, session, token } from "../api.js";
import { query, route } from "../route.js";
import { html, onSubmit } from "../widgets.js";

/** Returns the address to open after the login, which is never on another site. */
function destination() {
  if (route().view !== "login") return location.href;
  return route().return?.startsWith(`${location.origin}/`) ? route().return : "/";
}

export class Login extends Component {
  submit = async ({ key }) => {
    try {
      await logIn(key.trim());
      if (route().view === "login") location.replace(destination());
    } catch (error) {
      this.setState({ error: error.message });
    }
  };

  componentDidMount() {
    document.getElementById("key").focus();
  }

  render(_, { error }) {
    const { mayRead, hasProvider, name } = session();
    const hint = mayRead ? `${name} may lack a role for that page.` : "Your login is no longer valid, or has no role.";
    return html`
      <main class="login">
        <form class="card" onSubmit=${onSubmit(this.submit)}>
          <h1 class="brand"><img src="/everlog/icon.svg" alt="" />Log in to Everlog</h1>
          ${token() && html`<p class="warn">${hint} ${mayRead && html`<a href="#/">Open the console</a>`}</p>`}
          <label for="key">API key or token</label>
          <input id="key" name="key" type="password" required autocomplete="current-password" />
          ${error && html`<p class="bad" role="alert">${error}</p>`}
          <button class="primary">Log in</button>
          ${hasProvider && html`
            <a class="button" href="/auth/sso${query({ returnUrl: destination() })}">Use single sign-on</a>`}
          <p class="quiet">
            An operator creates a key with <code>everlog key create</code>. This browser keeps it until you log out.
          </p>
        </form>
      </main>`;
  }
}
