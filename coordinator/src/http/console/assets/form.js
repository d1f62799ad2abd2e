// Dialogs with a form that sends a request.

import { fill, h } from './dom.js';
import { button, failure, openDialog, toast } from './ui.js';

/**
 * Opens a dialog with `fields` and a button named `action`. `submit` receives the dialog. If it throws,
 * the error is shown and the input is preserved. The form cannot be submitted again until it has ended.
 */
export function openForm({ title, action, dismiss = 'Cancel', style = 'primary', width = 'modal', fields, submit }) {
  const errorView = h('div.stack');
  const submitButton = h(`button.${style}`, action);

  async function onsubmit(event) {
    event.preventDefault();
    if (submitButton.ariaDisabled) return;
    submitButton.ariaDisabled = 'true';
    fill(errorView);
    try {
      await submit(dialog);
    } catch (error) {
      if (dialog.open) fill(errorView, failure(error)).scrollIntoView({ block: 'nearest' });
      else toast(`${action} failed: ${error.message}`);
    }
    submitButton.ariaDisabled = null;
  }

  const dialog = openDialog(width, title, h('form.body.stack', { onsubmit }, fields, errorView,
    h('div.row.end', button(dismiss, () => dialog.close()), submitButton)));
  dialog.querySelector('form :is(input, select):enabled')?.focus();
  return dialog;
}

/** Shows or hides a field. A hidden field's control is disabled, so that it is not validated. */
export function showField(element, isShown) {
  element.hidden = !isShown;
  for (const control of element.querySelectorAll('input, select')) control.disabled = !isShown;
}
