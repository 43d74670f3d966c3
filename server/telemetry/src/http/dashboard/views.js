// The page's views, of which the address's fragment selects one, and helpers that they share.

/**
 * @template {Element} E
 * @param {string} className
 * @param {E} styledElement
 * @returns {E}
 */
function styled(className, styledElement) {
  styledElement.setAttribute('class', className);
  return styledElement;
}

/**
 * @param {string} id
 * @returns {HTMLInputElement}
 */
function field(id) {
  return /** @type {HTMLInputElement} */ ($(id));
}

/**
 * @param {string} id A form.
 * @param {() => unknown} action
 */
function onSubmit(id, action) {
  $(id).addEventListener('submit', (event) => {
    event.preventDefault();
    action();
  });
}

/**
 * Asks before something that cannot be undone.
 * @param {string} question
 * @param {string} subject
 * @param {string} verb The label of the button that confirms.
 * @returns {Promise<boolean>}
 */
function confirmed(question, subject, verb) {
  const dialog = /** @type {HTMLDialogElement} */ ($('confirm'));
  write($('confirm-question'), question);
  write($('confirm-subject'), subject);
  write($('confirm-yes'), verb);
  dialog.showModal();
  return new Promise((resolve) => {
    const answer = (/** @type {boolean} */ isYes) => () => {
      dialog.close();
      write($('confirm-subject'), '');
      resolve(isYes);
    };
    $('confirm-yes').onclick = answer(true);
    $('confirm-no').onclick = answer(false);
    dialog.oncancel = answer(false);
  });
}

/** @returns {string} */
function currentView() {
  const name = location.hash.slice(1);
  return ['node', 'top', 'browser', 'console'].includes(name) ? name : 'cluster';
}

/** Shows the selected view, or the login form in its place. */
function showView() {
  const name = currentView();
  const shown = login === null && ['browser', 'console'].includes(name) ? 'login' : name;
  for (const view of /** @type {NodeListOf<HTMLElement>} */ (document.querySelectorAll('.view'))) {
    view.hidden = view.id !== `view-${shown}`;
  }
  for (const link of /** @type {NodeListOf<HTMLAnchorElement>} */ (document.querySelectorAll('nav a'))) {
    link.ariaCurrent = link.hash === `#${name}` ? 'page' : null;
  }
  if (shown === 'login') {
    $('login-password').focus();
  } else if (shown === 'console') {
    $('command').focus();
  } else if (shown === 'browser') {
    showBrowser();
  }
}

window.addEventListener('hashchange', showView);
