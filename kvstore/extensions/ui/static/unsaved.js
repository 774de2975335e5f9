// The question that precedes every loss of text that the user has typed.

/** Returns whether to go on: there is no unsaved text, or the user gives it up. */
export const mayDiscard = (hasUnsavedText) =>
  !hasUnsavedText || confirm("Discard the text that you have not saved?");
