// Prints the public names of a JavaScript module with JSDoc types, in the format of surface.py.

import ts from "typescript";

const path = process.argv[2] ?? "";
const options = { allowJs: true, strict: true, lib: ["lib.es2022.d.ts"], types: [] };
const program = ts.createProgram([path], options);
const checker = program.getTypeChecker();
const file = program.getSourceFile(path);
const module = file && checker.getSymbolAtLocation(file);
if (!module) throw new Error(`${path} is no module`);

/** @param {string} location @param {"has" | "requires"} relation @param {string[]} items */
function print(location, relation, items) {
  console.log([`typescript ${location}`, relation, ...items].join("\t"));
}

/** Whether this module declares a member for its users. @param {ts.Symbol} member */
function isPublic(member) {
  const isOwn = member.declarations?.some((it) => it.getSourceFile() === file);
  return Boolean(isOwn) && !member.name.startsWith("#");
}

/** @param {ts.Symbol} field */
function isOptional(field) {
  return Boolean(field.flags & ts.SymbolFlags.Optional);
}

/** Prints the fields of an object that users pass or get. @param {string} location @param {ts.Type} type */
function printFields(location, type) {
  const object = checker.getNonNullableType(type);
  const fields = checker.getPropertiesOfType(object).filter(isPublic);
  if (fields.length === 0) return;
  const names = fields.map((it) => it.name);
  // Users can import a type that has a name.
  if (object.aliasSymbol) names.push(`the name ${object.aliasSymbol.name}`);
  print(location, "has", names);
  print(location, "requires", fields.filter((it) => !isOptional(it)).map((it) => it.name));
}

/** @param {string} location @param {ts.Signature} signature */
function printParameters(location, signature) {
  const names = [], required = [];
  for (const [index, parameter] of signature.parameters.entries()) {
    const place = `argument ${index + 1}`;
    const declaration = /** @type {ts.ParameterDeclaration} */ (parameter.valueDeclaration);
    names.push(place);
    if (ts.isIdentifier(declaration.name)) names.push(`${place} ${parameter.name}`);
    if (!checker.isOptionalParameter(declaration)) required.push(place);
    printFields(`${location} ${place}`, checker.getTypeOfSymbol(parameter));
  }
  print(location, "has", names);
  print(location, "requires", required);
}

/** Prints nothing unless the symbol can be called. @param {string} location @param {ts.Symbol} symbol */
function printFunction(location, symbol) {
  const [signature] = checker.getTypeOfSymbol(symbol).getCallSignatures();
  if (!signature) return;
  printParameters(`${location}()`, signature);
  const result = signature.getReturnType();
  const fields = checker.getPropertiesOfType(checker.getAwaitedType(result) ?? result).filter(isPublic);
  const names = fields.filter((it) => !isOptional(it)).map((it) => it.name);
  const alias = checker.getAwaitedType(result)?.aliasSymbol;
  if (alias) names.push(`the name ${alias.name}`);
  if (result.symbol?.name === "Promise") names.push("a promise");
  print(`${location}() result`, "has", names);
}

/** @param {string} name @param {ts.Symbol} symbol */
function printClass(name, symbol) {
  const instance = /** @type {ts.InterfaceType} */ (checker.getDeclaredTypeOfSymbol(symbol));
  const type = checker.getTypeOfSymbol(symbol);
  const members = checker.getPropertiesOfType(instance).filter(isPublic);
  print(name, "has", [
    ...members.map((it) => it.name),
    ...checker.getPropertiesOfType(type).filter(isPublic).map((it) => `static ${it.name}`),
    ...checker.getBaseTypes(instance).map((it) => `the base ${it.symbol.name}`),
    ...(instance.typeParameters ?? []).map((_, index) => `type argument ${index + 1}`),
  ]);
  for (const signature of type.getConstructSignatures()) printParameters(`new ${name}()`, signature);
  for (const member of members) printFunction(`${name}.${member.name}`, member);
}

// Each `@typedef` is an export, even an internal one. So a type counts only where a signature uses it.
const values = new Map();
for (const exported of checker.getExportsOfModule(module)) {
  const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
  if (symbol.flags & ts.SymbolFlags.Value) values.set(exported.name, symbol);
}
print("exports", "has", [...values.keys()]);
for (const [name, symbol] of values) {
  if (symbol.flags & ts.SymbolFlags.Class) printClass(name, symbol);
  else printFunction(name, symbol);
}
